"""The ``remove_node`` command. Start reading at the function ``remove_node``.

A removal inspects the node, builds a plan, and rejects the plan if it has blockers (reasons not to
remove the node, such as a loss of etcd's quorum). Otherwise it runs the plan's steps and writes a
report.

Each step reads the current state before it changes anything. Completed steps are not looked up in a
saved list: after an interruption, the next run detects them from the state of the cluster.

A removal, or run, is one execution of the ``remove_node`` command.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE, Settings
from metalk8s_expand.cluster.hosts import former_hosts
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import exclusive_run
from metalk8s_expand.commands.request import parse_node_name
from metalk8s_expand.deployments import running_operations
from metalk8s_expand.operations.removal import cleanup
from metalk8s_expand.operations.removal.drain.rules import AllowedLosses
from metalk8s_expand.operations.removal.final_notes import build_notes
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.planning import discovery, planner
from metalk8s_expand.operations.removal.planning.plan import RemovalOptions, RemovalPlan
from metalk8s_expand.operations.removal.planning.render import render_removal_plan
from metalk8s_expand.operations.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.platform.clock import run_task
from metalk8s_expand.platform.errors import SettingsError, raise_if_error
from metalk8s_expand.platform.kubernetes.metadata import get_labels
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.plans import find_plan_change
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.reports.storage import read_cluster_state, save_report

log = logging.getLogger(__name__)

# How long to wait for earlier runs' jobs on the node before killing them. A hung job must not
# prevent the removal.
JOBS_TIMEOUT_S = 60.0
# The time limit for inspecting the cluster and the node, before anything is changed.
PLANNING_TIMEOUT_S = 1800.0
# The time limit for reading the cluster's state after the removal.
CLEANUP_TIMEOUT_S = 900.0


def remove_or_preview(
    ctx: CommandContext,
    node: object,
    wait_s: float,
    dry_run: bool,
    confirm: bool = False,
    **options: Any,
) -> Result:
    """Validate the runner's arguments and remove the node, or only show the plan if ``dry_run``.

    ``wait_s`` is how long to wait for the lock that lets only one run change the cluster at a time.
    With ``confirm``, the operator is prompted before that wait. For ``options``, see
    ``parse_options``.
    """
    name, removal_options, lock_wait_s, _ = arguments.parse_all(
        lambda: parse_node_name(node),
        lambda: parse_options(**options),
        lambda: arguments.parse_seconds("wait_s", wait_s),
        lambda: arguments.validate_flags(dry_run=dry_run, confirm=confirm),
    )
    # An operator who asked for a prompt expects one from any command that an error suggests, too.
    removal_options = replace(removal_options, confirm=confirm)
    if dry_run:
        plan = _preview(ctx, name, removal_options)
        retcode = plan.rejection.retcode if plan.rejection else 0
        plan_data = plan.as_dict()
        data = {**plan_data, "dry_run": True, "retcode": retcode}
        return ctx.render(lambda _: render_removal_plan(plan_data, plan.format_command()), data)
    confirmed_plan = confirm_removal(ctx, name, removal_options) if confirm else None
    report = remove_node(ctx, name, removal_options, lock_wait_s, confirmed_plan)
    return ctx.render(partial(render_report, confirm=confirm), report)


def _preview(ctx: CommandContext, node: str, options: RemovalOptions) -> RemovalPlan:
    settings = ctx.settings()
    plan = planner.preview(ctx.cluster, settings, node, options, ctx.clock)
    return cleanup.add_pending_work(ctx.cluster, settings, plan)


def confirm_removal(ctx: CommandContext, node: str, options: RemovalOptions) -> RemovalPlan:
    """Show the plan for removing a node, prompt the operator to confirm it, and return the plan.

    There is no prompt if there is nothing to do. Raises SettingsError if there is no terminal,
    ``RemovalPlan.rejection`` if the node may not be removed, and StoppedError if the operator
    declines.
    """
    preview_command = options.format_command(node, dry_run=True, confirm=False)
    ctx.ensure_can_prompt(
        f"review the plan: {preview_command}; then remove the node without confirm=True"
    )
    plan = _preview(ctx, node, options)
    raise_if_error(plan.rejection)
    if plan.steps or plan.pending_work:
        ctx.confirm_plan(f"remove_node {node}", render_removal_plan(plan.as_dict()))
    return plan


def remove_node(
    ctx: CommandContext,
    node: str,
    options: RemovalOptions,
    wait_s: float = 0.0,
    confirmed_plan: RemovalPlan | None = None,
) -> Result:
    """Remove one node from the cluster, and save and return the run's report.

    The run holds the cluster-wide lock, for which it waits up to ``wait_s`` seconds. An error
    before the first change is raised; a later one is recorded in the report. ``confirmed_plan`` is
    the plan that the operator approved at the prompt. If the current plan differs from it, the
    removal is rejected with ConflictError.
    """
    settings = ctx.settings()
    command = f"remove_node {node}"
    has_etcd_role = _may_have_etcd_role(ctx, settings, node)
    with exclusive_run(
        ctx,
        command,
        wait_s,
        [node],
        JOBS_TIMEOUT_S,
        skip_busy_nodes=True,
        changes_members=has_etcd_role,
    ) as run:
        # Plan. Nothing is changed yet.
        planning_started = run.clock.now()
        with run.interruptible(PLANNING_TIMEOUT_S):
            if run.waited:
                # The operator may have edited the pillar while we waited for the lock.
                settings = ctx.settings()
            state_before = read_cluster_state(run.cluster)
        removal = _prepare_removal(run, settings, node, options, confirmed_plan)
        if node in run.busy:
            # A Salt job of an earlier run is still running on the node. It keeps changing the node,
            # and perhaps etcd, until it is killed, so plan again afterward.
            orphaned_jobs.kill_jobs(run, node)
            removal = _prepare_removal(run, settings, node, options, confirmed_plan)
            removal.notes.append(f"the removal stopped a job of an earlier run: {run.busy[node]}")
        removal.phases.record_planning(run.progress.started, planning_started)
        plan = removal.plan
        for warning in plan.warnings:
            run.progress(node, "warning", warning)
        removal.notes += plan.warnings

        # Run the steps of step_table.py.
        result = _run_steps(removal)

        # Clean up. From here on errors are recorded, because the report must list the changes.
        notes = removal.notes
        notes += build_notes(removal, result)
        if result.ok:
            cleanup.clean_up(removal)
            # Until now, a killed run needed this record to be resumed for an undeclared node.
            run.journal.clear_unfinished(node)
        with run.lock.renewing(CLEANUP_TIMEOUT_S):
            read_state = partial(read_cluster_state, run.cluster)
            state_after = run.call_or_note_failure(
                "the collection of the cluster's final state", read_state, default=None, notes=notes
            )

        report = removal.build_report(() if plan.is_empty else (result,))
        data = {
            **report.as_dict(),
            "plan": plan.as_dict(),
            "unchanged": plan.is_empty and not plan.pending_work,
            "command": options.format_command(node, wait_s=wait_s, confirm=False),
            "phases": removal.phases.as_list(),
            "blocked_pods": [pod.as_dict() for pod in removal.blocked_pods],
            "cluster": {"before": state_before, "after": state_after},
        }
        if result.ok:
            data[discovery.REMOVED_NODE_KEY] = node
        return save_report(run, data)


def _may_have_etcd_role(ctx: CommandContext, settings: Settings, name: str) -> bool:
    """Return whether the node may have an etcd member, judging by the pillar and its Node."""
    if name in settings.nodes and settings.nodes[name].is_etcd:
        return True
    node = ctx.cluster.kube.node(name)
    # Without a Node, assume that there is a member: only a later query to etcd can tell.
    return node is None or roles.format_label_key(roles.ETCD) in get_labels(node)


def _prepare_removal(
    run: RunContext,
    settings: Settings,
    node: str,
    options: RemovalOptions,
    confirmed_plan: RemovalPlan | None,
) -> Removal:
    """Plan the removal without changing anything. Raise an error if it must not go ahead."""
    with run.interruptible(PLANNING_TIMEOUT_S):
        running_operations.ensure_none_running(run.cluster, run.earlier_jobs)
        run.progress(node, "plan", "inspecting the cluster and the host")
        inventory, plan = planner.discover_and_plan(run.cluster, settings, node, options, run.clock)
        plan = cleanup.add_pending_work(run.cluster, settings, plan)
        if roles.ETCD in plan.roles and not plan.is_empty:
            raise_if_error(orphaned_jobs.find_membership_conflict(run, node))
    raise_if_error(plan.rejection)
    if confirmed_plan:
        change = find_plan_change(plan, confirmed_plan.digest, confirmed_plan.as_dict(), node)
        raise_if_error(change)
    return Removal(run, settings, inventory=inventory, options=options, plan=plan)


def _run_steps(removal: Removal) -> NodeReport:
    """Run the removal's steps in order until one fails, and return the node's result.

    The result is also written to the journal (the ConfigMap that records a run's progress). After a
    success in which the host was reached, any file in which an earlier run saved the host's address
    is deleted.
    """
    name = removal.name
    if not removal.plan.is_empty:
        task = removal.run_steps(name, REMOVAL_STEPS, removal, is_planned=removal.plan.has_step)
        run_task(task, removal.run.clock)
    planned_steps = tuple(step.name for step in removal.plan.steps)
    report = replace(removal.build_node_report(name), planned_steps=planned_steps)
    if report.ok and removal.inventory.host_report:
        former_hosts.delete_manifest(removal.run.cluster.opts, name)
    error_message = report.error["message"] if report.error else ""
    removal.run.journal.node_finished(name, error_message)
    return report


def parse_options(
    force: Any = False,
    delete_emptydir_data: Any = False,
    delete_bare_pods: Any = False,
    delete_local_volumes: Any = False,
    volumes: Any = False,
    drain_timeout_s: Any = RemovalOptions.drain_timeout_s,
) -> RemovalOptions:
    """Validate the runner's arguments and convert them to ``RemovalOptions``.

    Raises SettingsError if an argument has the wrong type: ``force=no`` must not count as true.
    """
    flags = {
        "force": force,
        "delete_emptydir_data": delete_emptydir_data,
        "delete_bare_pods": delete_bare_pods,
        "delete_local_volumes": delete_local_volumes,
        "volumes": volumes,
    }
    problems = arguments.find_flag_problems(flags)
    is_number = isinstance(drain_timeout_s, (int, float)) and not isinstance(drain_timeout_s, bool)
    if not is_number or not 0 < drain_timeout_s < math.inf:
        problems.append(
            f"drain_timeout_s is {drain_timeout_s!r}: use a number of seconds greater than 0"
        )
    if problems:
        raise SettingsError(
            INVALID_ARGUMENTS_MESSAGE,
            code="invalid-argument",
            problems=problems,
        )
    allowed = AllowedLosses(
        delete_emptydir_data=delete_emptydir_data,
        delete_bare_pods=delete_bare_pods,
        delete_local_volumes=delete_local_volumes,
        volumes=volumes,
    )
    return RemovalOptions(force, allowed, float(drain_timeout_s))

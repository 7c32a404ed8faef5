"""Implement ``remove_node``: the order of a removal is the function ``remove_node``.

Before and after its steps a removal discovers, plans, refuses and reports. Each step reads the
current state before it changes anything. The cluster's state is the only record of progress: the
next run finds the steps that an interrupted run has done.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels
from metalk8s_expand.cluster import former_hosts, running_operations
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import exclusive_run
from metalk8s_expand.commands.request import parse_node_name
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import SettingsError, raise_if_error
from metalk8s_expand.nodes import roles
from metalk8s_expand.removal import discovery, metalk8s_references, planner
from metalk8s_expand.removal.drain.rules import AllowedLosses
from metalk8s_expand.removal.final_notes import build_final_notes
from metalk8s_expand.removal.operation import Removal
from metalk8s_expand.removal.plan import RemovalOptions, RemovalPlan
from metalk8s_expand.removal.render import render_removal_plan
from metalk8s_expand.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.removal.steps import select_steps_to_run
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.plans import find_plan_change
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.reports.storage import read_cluster_state, save_report

# How long a removal waits for jobs of earlier runs on the node before it stops them: a job that
# hangs must not prevent it.
JOBS_TIMEOUT_S = 60.0
# The most seconds of all reads before the first change.
PLANNING_TIMEOUT_S = 1800.0
# The most seconds of the update of other nodes after the removal.
LAST_STEP_S = 900.0


def run_steps(removal: Removal) -> NodeReport:
    """Run the steps in order until one fails; return their results."""
    name = removal.name
    steps = select_steps_to_run(removal, REMOVAL_STEPS)
    for _ in removal.run_steps(name, steps, removal):
        pass
    report = removal.report(name)
    if report.ok:
        removal.run.journal.deployment_settled(name)
    if report.ok and removal.inventory.said:
        former_hosts.forget(removal.run.cluster.opts, name)
    removal.run.journal.node_finished(name, report.error["message"] if report.error else "")
    return report


def remove_or_preview(
    ctx: CommandContext,
    node: object,
    wait_s: float,
    dry_run: bool,
    confirm: bool = False,
    **options: Any,
) -> Result:
    """Remove the node, or with ``dry_run`` show what the removal would do.

    With ``confirm``, the operator is asked first, before the run waits for the lock.
    """
    name, parsed, seconds, _ = arguments.parse_all(
        lambda: parse_node_name(node),
        lambda: parse_options(**options),
        lambda: arguments.parse_seconds("wait_s", wait_s),
        lambda: arguments.validate_flags(dry_run=dry_run, confirm=confirm),
    )
    if dry_run:
        plan = planner.preview(ctx.cluster, ctx.settings(), name, parsed, ctx.clock)
        code = plan.refusal.retcode if plan.refusal else 0
        data = {**plan.as_dict(), "dry_run": True, "retcode": code}
        return ctx.render(render_removal_plan, data)
    shown = confirm_removal(ctx, name, parsed) if confirm else None
    return ctx.render(render_report, remove_node(ctx, name, parsed, seconds, shown))


def confirm_removal(ctx: CommandContext, node: str, options: RemovalOptions) -> RemovalPlan:
    """Show the plan of the removal, ask the operator, and return the plan.

    There is no question if there is nothing to do. Raises SettingsError without a terminal, all
    that the plan refuses, and StoppedError if the operator refuses the plan.
    """
    shown = options.command(node, dry_run=True)
    remedy = f"show the removal with {shown}, then run it"
    ctx.ensure_can_ask(f"{remedy} without confirm=True")
    plan = planner.preview(ctx.cluster, ctx.settings(), node, options, ctx.clock)
    raise_if_error(plan.refusal)
    if not plan.empty:
        ctx.ask(f"remove_node {node}", render_removal_plan(plan.as_dict()))
    return plan


def _decide(
    run: RunContext,
    settings: Settings,
    node: str,
    options: RemovalOptions,
    shown: RemovalPlan | None,
) -> Removal:
    """Plan the removal, and raise if anything speaks against it. Nothing is changed."""
    with run.interruptible(PLANNING_TIMEOUT_S):
        running_operations.ensure_none(run.cluster, run.earlier_jobs)
        run.progress(node, "look", "at the cluster and the host")
        inventory, plan = planner.discover_and_plan(run.cluster, settings, node, options, run.clock)
        if roles.ETCD in plan.roles and not plan.empty:
            raise_if_error(orphaned_jobs.find_membership_conflict(run, node))
    raise_if_error(plan.refusal)
    if shown:
        raise_if_error(find_plan_change(plan, shown.digest, shown.as_dict(), node))
    return Removal(run, settings, inventory=inventory, options=options, plan=plan)


def _has_etcd_role(ctx: CommandContext, settings: Settings, name: str) -> bool:
    if name in settings.nodes and settings.nodes[name].is_etcd:
        return True
    node = ctx.cluster.kube.node(name)
    # Without a Node, only the discovery can tell whether the node has left a member behind.
    return node is None or roles.format_label_key(roles.ETCD) in get_labels(node)


def remove_node(
    ctx: CommandContext,
    node: str,
    options: RemovalOptions,
    wait_s: float = 0.0,
    shown: RemovalPlan | None = None,
) -> Result:
    """Remove one node from the cluster; return the report of the run.

    Every step finds what an interrupted run has done, so the cluster is the only record of
    progress. ``shown`` is the plan that the operator has confirmed: another plan is refused with
    ConflictError. Raises an ExpandError before the first change. A later error is in the report.
    """
    settings = ctx.settings()
    command = f"remove_node {node}"
    has_etcd_role = _has_etcd_role(ctx, settings, node)
    with exclusive_run(
        ctx, command, wait_s, [node], JOBS_TIMEOUT_S, gives_up=True, changes_members=has_etcd_role
    ) as run:
        # Decide: nothing is changed yet.
        with run.interruptible(PLANNING_TIMEOUT_S):
            if run.waited:
                # Meanwhile the operator may have changed the declaration.
                settings = ctx.settings()
            before = read_cluster_state(run.cluster)
        removal = _decide(run, settings, node, options, shown)
        if node in run.busy:
            # The job kept changing the node, and perhaps etcd, until it was stopped.
            orphaned_jobs.kill_jobs(run, node)
            removal = _decide(run, settings, node, options, shown)
            removal.notes.append(f"the removal stopped a job of an earlier run: {run.busy[node]}")
        plan = removal.plan
        for warning in plan.warnings:
            run.progress(node, "warning", warning)
        removal.notes += plan.warnings

        # Change: guard, registry, cordon, drain, leadership, API server, member, reset, key, Node.
        result = run_steps(removal)

        # Report. From here an error is a note, because the report lists the changes.
        notes = removal.notes
        if result.ok:
            # This forks, so it cannot run beside the thread that renews the lock below.
            clean_up = partial(metalk8s_references.clean_up, run, settings, removal.inventory)
            notes += run.after_changes("the update of MetalK8s's add-ons", clean_up, [], notes)
        with run.lock.renewing(LAST_STEP_S):
            what = "the update of other nodes"
            notes += run.after_changes(what, lambda: build_final_notes(removal, result), [], notes)
            what = "the report of the cluster's state"
            after = run.after_changes(what, lambda: read_cluster_state(run.cluster), None, notes)
        report = removal.build_report(() if plan.empty else (result,))
        data = {**report.as_dict(), "plan": plan.as_dict(), "unchanged": plan.empty}
        data["command"] = options.command(node, wait_s=wait_s)
        data["blocked_pods"] = [pod.as_dict() for pod in removal.blocked_pods]
        data["cluster"] = {"before": before, "after": after}
        if result.ok:
            data[discovery.REMOVED] = node
        return save_report(run, data)


def parse_options(
    force: Any = False,
    delete_emptydir_data: Any = False,
    delete_bare_pods: Any = False,
    delete_local_volumes: Any = False,
    volumes: Any = False,
    drain_timeout_s: Any = RemovalOptions.drain_timeout_s,
) -> RemovalOptions:
    """Return the options that a runner's arguments describe.

    Raises SettingsError if an argument has the wrong type: ``force=no`` must not mean yes.
    """
    flags = {
        "force": force,
        "delete_emptydir_data": delete_emptydir_data,
        "delete_bare_pods": delete_bare_pods,
        "delete_local_volumes": delete_local_volumes,
        "volumes": volumes,
    }
    problems = arguments.find_flag_problems(flags)
    if (
        isinstance(drain_timeout_s, bool)
        or not isinstance(drain_timeout_s, (int, float))
        or not 0 < drain_timeout_s < math.inf
    ):
        problems.append(
            f"drain_timeout_s is {drain_timeout_s!r}: write a number of seconds, more than 0"
        )
    if problems:
        raise SettingsError("the arguments are wrong, so nothing was changed", problems=problems)
    allowed = AllowedLosses(delete_emptydir_data, delete_bare_pods, delete_local_volumes, volumes)
    return RemovalOptions(force, allowed, float(drain_timeout_s))

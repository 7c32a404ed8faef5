"""Remove a node within an open run: ``prepare_removal``, and then ``execute_removal``.

Each step reads the current state before it changes anything. Completed steps are not looked up in a
saved list: after an interruption, the next run detects them from the state of the cluster.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.hosts import undeclared_nodes
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.removal import cleanup
from metalk8s_expand.operations.removal.final_notes import build_notes
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.operations.removal.planning import planner
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.platform.clock import Clock, run_task
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.problems import (
    to_problem,
)
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.plans import find_plan_change
from metalk8s_expand.runs.reports.phases import PhaseName
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.reports.schema import ClusterStateData
from metalk8s_expand.runs.reports.storage import read_cluster_state
from metalk8s_expand.runs.result import OperationResult, ReportDetails


@dataclass(frozen=True)
class PreparedRemoval:
    """A removal that has passed its checks, and has not run a step yet."""

    removal: Removal
    cluster_before: ClusterStateData | None


def preview_removal(
    cluster: ClusterContext, settings: Settings, node: str, options: RemovalOptions, clock: Clock
) -> RemovalPlan:
    """Plan a removal without taking the lock."""
    plan = planner.preview(cluster, settings, node, options, clock)
    return cleanup.add_pending_work(cluster, settings, plan)


def prepare_removal(
    run: RunContext,
    settings: Settings,
    node: str,
    options: RemovalOptions,
    confirmed_plan: RemovalPlan | None = None,
) -> PreparedRemoval:
    """Plan the removal. Raise if it must not start, or if it differs from ``confirmed_plan``.

    Nothing is changed, except that the jobs of earlier runs on the node are killed.
    """
    started = run.clock.now()
    with run.keep_alive(interruptible=True):
        cluster_before = read_cluster_state(run.cluster)
    removal = _plan_and_check(run, settings, node, options, confirmed_plan)
    if node in run.busy:
        # The job keeps changing the node, and perhaps etcd, until it is killed, so plan again
        # afterward.
        note = Hint("the removal stopped a job of an earlier run: ", run.busy[node])
        orphaned_jobs.kill_jobs(run, node)
        removal = _plan_and_check(run, settings, node, options, confirmed_plan)
        removal.notes.append(to_problem(note))
    removal.phases.record(PhaseName.PLANNING, started)
    return PreparedRemoval(removal, cluster_before)


def execute_removal(prepared: PreparedRemoval) -> OperationResult:
    """Run the steps of ``step_table``, and clean up. Errors are part of the result."""
    removal = prepared.removal
    run = removal.run
    plan = removal.plan
    for warning in plan.warnings:
        run.progress(removal.name, "warning", warning)
    removal.notes += plan.warnings

    node_report = _run_steps(removal)

    removal.notes += build_notes(removal, node_report)
    details: ReportDetails = {
        "plan": plan.as_dict(),
        "blocked_pods": [pod.as_dict() for pod in removal.blocked_pods],
    }
    if node_report.ok:
        cleanup.clean_up(removal)
        # Until now, a killed run needed this record to be resumed for an undeclared node.
        run.journal.clear_unfinished(removal.name)
        details["removed"] = removal.name
    report = removal.build_report(() if plan.is_empty else (node_report,))
    is_unchanged = plan.is_empty and not plan.pending_work
    return OperationResult(
        report, is_unchanged, removal.phases.as_list(), details, prepared.cluster_before
    )


def _plan_and_check(
    run: RunContext,
    settings: Settings,
    node: str,
    options: RemovalOptions,
    confirmed_plan: RemovalPlan | None,
) -> Removal:
    """Plan the removal without changing anything. Raise an error if it must not go ahead."""
    with run.keep_alive(interruptible=True):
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

    The result is also written to the journal. After a success in which the host was reached, any
    file in which an earlier run saved the host's address is deleted.
    """
    name = removal.name
    if not removal.plan.is_empty:
        task = removal.run_steps(name, REMOVAL_STEPS, removal, is_planned=removal.plan.has_step)
        run_task(task, removal.run.clock)
    planned_steps = tuple(step.name for step in removal.plan.steps)
    report = replace(removal.build_node_report(name), planned_steps=planned_steps)
    if report.ok and removal.inventory.host_report:
        undeclared_nodes.delete_manifest(removal.run.cluster.opts, name)
    error_message = report.error["message"] if report.error else ""
    removal.run.journal.node_finished(name, error_message)
    return report

"""Replace a node within an open run: ``plan_replacement``, and then ``execute_replacement``.

Both halves run as they were planned at the start. Their steps wait for what they need.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.expansion import deploy, installers, waiting_hosts
from metalk8s_expand.operations.expansion import workflow as expansion_workflow
from metalk8s_expand.operations.expansion.planning.plan import NodePlan
from metalk8s_expand.operations.expansion.request import ExpandOptions
from metalk8s_expand.operations.queue.store import delete_requests
from metalk8s_expand.operations.removal import workflow as removal_workflow
from metalk8s_expand.operations.removal.cleanup import find_remains
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.planning.planner import discover_and_plan
from metalk8s_expand.operations.replacement import planner
from metalk8s_expand.operations.replacement.plan import ReplacementPlan, ReplacementRequest
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.clock import Wait, retry_until, run_task, wait_until
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeployError,
    ExpandError,
    LockedError,
    PreflightError,
    UnreachableError,
    raise_if_error,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals, orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import OperationResult, PhaseLog, PhaseName
from metalk8s_expand.runs.reports.storage import read_cluster_state

# The first half may have restarted an API server or caused an election.
HANDOVER_TIMEOUT_S = 30.0


def plan_replacement(
    run: RunContext, settings: Settings, request: ReplacementRequest
) -> ReplacementPlan:
    """Plan the replacement, and raise if either half must not start."""
    _ensure_not_busy(run, request.new)
    # The old node must not leave while the new one cannot be deployed.
    new = settings.node(request.new)
    traits = installers.get_installer(run.cluster, new).traits
    run_task(deploy.wait_for_services(run, new, "plan", traits), run.clock)
    with run.keep_alive(interruptible=True):
        run.progress(request.old, "plan", "checking the old node and the new host")
        plan = planner.Planner(
            run.cluster, settings, request, run.clock, run.progress, run
        ).compute_plan()
    raise_if_error(plan.rejection)
    digest = request.options.plan
    raise_if_error(
        approvals.find_change(
            run.cluster.opts, settings, plan, digest, plan.preview_command, request.old
        )
    )
    if plan.addition.plan.deploying:
        capacity.ensure_space(run.cluster.opts)
    if (plan.addition.plan.deploying and plan.observed.new.is_etcd) or plan.observed.member:
        raise_if_error(orphaned_jobs.find_membership_conflict(run, request.old))
    if request.old in run.busy and plan.order is not Order.ADD_ONLY:
        approvals.begin(run, settings, plan, digest)
        # The jobs keep changing the old node until they are killed.
        note = orphaned_jobs.kill_jobs(run, request.old)
        plan = plan_replacement(run, settings, request)
        return replace(plan, notes=(note,))
    _resume_new_host(run, settings, plan)
    _ensure_new_host_passes(run, settings, plan)
    return plan


def _resume_new_host(run: RunContext, settings: Settings, plan: ReplacementPlan) -> None:
    with run.keep_alive(interruptible=True):
        resumption = waiting_hosts.Resumption(run, settings, plan.addition.plan)
        raise_if_error(resumption.finish(plan.addition.hosts).error())


def _ensure_new_host_passes(run: RunContext, settings: Settings, plan: ReplacementPlan) -> None:
    """Run the deployment's own check of the new host before a working node leaves for it."""
    is_working = plan.observed.presence.is_deployed and not (
        plan.request.options.force or plan.observed.is_leaving
    )
    if plan.order is not Order.REMOVE_FIRST or not is_working:
        return
    for node_plan in plan.addition.plan.nodes:
        # A prepared host has just passed it.
        if not node_plan.is_prepared and (problems := _check_host(run, settings, plan, node_plan)):
            raise PreflightError(
                "the new host has not passed the deployment's own check, so nothing was removed",
                node=node_plan.name,
                problems=problems,
                hint=Hint("fix that, and then run: ", plan.request.build_command()),
            )


def _check_host(
    run: RunContext, settings: Settings, plan: ReplacementPlan, node_plan: NodePlan
) -> list[Notice]:
    node, adjustments = node_plan.node, node_plan.adjustments
    installer = installers.get_installer(run.cluster, node)
    if plan.observed.keeps_host:
        # Unlike salt-ssh, the old minion changes nothing on a host that is still in service.
        old = replace(node, name=plan.request.old)
        with run.keep_alive(interruptible=True):
            failures = installer.check_prepared_hosts(run.cluster, [old])
        return list(map(to_notice, failures.values()))
    if adjustments.inspection_error:
        return [to_notice(adjustments.inspection_error)]
    if adjustments.preparation is None:
        return []
    return installer.check_new_host(run, settings, node, adjustments.preparation)


def execute_replacement(
    run: RunContext, settings: Settings, plan: ReplacementPlan, planning_started: float
) -> Iterator[OperationResult]:
    """Run the two halves, and yield the result of each. The second needs the first to succeed."""
    for warning in plan.warnings:
        run.progress(plan.request.old, "warning", warning)
    phases = PhaseLog(run.clock.now)
    phases.record(PhaseName.PLANNING, planning_started)
    with run.keep_alive(interruptible=True):
        cluster_before = read_cluster_state(run.cluster)

    approvals.begin(run, settings, plan, plan.request.options.plan)
    removal_workflow.record_intents(run, settings, plan.removal, staying=[plan.request.new])
    removes_first = plan.order is Order.REMOVE_FIRST
    first = _remove(run, settings, plan) if removes_first else _add(run, settings, plan)
    first = replace(first, cluster_before=cluster_before, phases=[*phases.as_list(), *first.phases])
    first = first.with_details({"replacement": {**plan.summarize(), "digest": plan.digest}})
    yield first.with_notes(*plan.notes, *plan.warnings)
    # Once the old node is gone, a failed cleanup must not keep its replacement out.
    if not first.report.ok and "removed" not in first.details:
        return

    second = (
        _add(run, settings, plan, first.report.snapshot)
        if removes_first
        else _remove(run, settings, plan)
    )
    if first.report.ok and second.report.ok:
        try:
            second = _finish(run, settings, plan, second)
        except ExpandError as error:
            second = second.with_failure(error)
    yield second


def _add(
    run: RunContext,
    settings: Settings,
    plan: ReplacementPlan,
    snapshot: Mapping[str, Any] | None = None,
) -> OperationResult:
    run.ensure_can_continue(f"adding {plan.request.new}")
    options = ExpandOptions(probe=plan.request.options.probe, plan=plan.request.options.plan)
    adopt = partial(expansion_workflow.adopt_preview, run, settings, options, plan.addition)
    planned = retry_until(_build_wait(plan), adopt, run.clock)
    planned.expansion.snapshot = snapshot
    is_same_host = plan.request.keeps_name and plan.observed.keeps_host
    planned.expansion.keeps_disks = plan.order is Order.REMOVE_FIRST and is_same_host
    return expansion_workflow.execute_expansion(planned)


def _remove(run: RunContext, settings: Settings, plan: ReplacementPlan) -> OperationResult:
    run.ensure_can_continue(f"removing {plan.request.old}")
    if plan.order is Order.ADD_FIRST:
        _ensure_can_remove(run, settings, plan)
    else:
        # The old node was identified before the host checks, and its removal planned after them.
        _ensure_same_node(plan, plan.removal.nodes[0].inventory)
    result = removal_workflow.execute_removal(
        removal_workflow.adopt_plan(run, settings, plan.removal)
    )
    if plan.order is Order.ADD_ONLY and plan.request.keeps_name:
        # This was only a cleanup, and the name now stands for the new node.
        return replace(result, details={})
    return result


def _build_wait(plan: ReplacementPlan) -> Wait:
    return Wait(
        "the API and etcd to respond",
        HANDOVER_TIMEOUT_S,
        node=plan.request.old,
        hint="run the same command again",
        error=UnreachableError,
    )


def _ensure_can_remove(run: RunContext, settings: Settings, plan: ReplacementPlan) -> None:
    """Look for blockers again: the old node stayed in service, and may have received data."""
    cluster = run.cluster
    consequence = "the old node was not removed"
    running_operations.ensure_none_running(cluster, run.earlier_jobs, consequence)
    request = plan.removal.request.without_arrival()

    def inspect() -> tuple[RemovalPlan, NodeObject | None]:
        removal = discover_and_plan(cluster, settings, request, run.clock)
        return removal, cluster.kube.node(plan.request.new)

    with run.keep_alive(interruptible=True):
        current, new_node = retry_until(_build_wait(plan), inspect, run.clock)
    if error := current.rejection:
        raise type(error)(
            consequence, code=error.code, node=error.node, problems=error.problems, hint=error.hint
        )
    _ensure_same_node(plan, current.nodes[0].inventory)
    _ensure_in_service(plan.observed, new_node)


def _ensure_not_busy(run: RunContext, name: str) -> None:
    if name in run.busy:
        raise LockedError(
            "a job of an interrupted run is still running on this node, so nothing was started",
            code="node-busy",
            node=name,
            problems=[to_notice(run.busy[name])],
            hint=Hint(
                "wait for the job to finish and run the same command again; if it is stuck, first"
                " remove the node: ",
                build_command("remove_node", name),
            ),
        )


def _ensure_same_node(plan: ReplacementPlan, found: NodeInventory) -> None:
    """Raise ConflictError if the removal has found a Node or a member that was not planned."""
    old = plan.old_node
    has_other_node = found.node and not (old and old["uid"] == get_uid(found.node))
    has_other_member = found.member and not (old and old["member"] == f"{found.member.id:x}")
    if has_other_node or has_other_member:
        raise ConflictError(
            "its Node or its etcd member is no longer the one that was planned, so it was not"
            " removed",
            code="plan-changed",
            node=found.name,
            hint=Hint("read the new plan: ", plan.preview_command),
        )


def _ensure_in_service(observed: Observation, node_obj: NodeObject | None) -> None:
    """Raise DeployError unless the new node can take over the old one's Pods."""
    problems = health.find_node_problems(observed.new, node_obj)
    problems += health.find_cordon_problems(node_obj or {})
    if problems:
        raise DeployError(
            f"the new node is not in service, so {observed.name} was not removed",
            code="replacement-not-ready",
            node=observed.new.name,
            problems=problems,
            hint="fix these problems and run the same command again",
        )


def _ensure_new_node_works(run: RunContext, plan: ReplacementPlan) -> None:
    new = plan.observed.new
    wait = Wait(
        "the new node to work",
        HANDOVER_TIMEOUT_S,
        node=new.name,
        hint=Hint("repair it: ", plan.request.build_command()),
        error=DeployError,
        code="replacement-not-ready",
    )
    wait_until(
        wait, lambda: health.find_node_problems(new, run.cluster.kube.node(new.name)), run.clock
    )


def _finish(
    run: RunContext, settings: Settings, plan: ReplacementPlan, result: OperationResult
) -> OperationResult:
    """Check that the replacement is complete, and return the last result with closing notes."""
    old = plan.request.old
    # The second half has checked its own goal, but that of the first may no longer hold.
    if plan.order is Order.ADD_FIRST:
        _ensure_new_node_works(run, plan)
    elif plan.order is Order.REMOVE_FIRST and not plan.request.keeps_name:
        raise_if_error(
            find_remains(run, plan.removal.request, [plan.removal.nodes[0].inventory]).get(old)
        )
    if not plan.request.keeps_name:
        delete_requests(run.cluster.kube, [old], run.clock)
        run.journal.update(old, removal=None)
        # Until now, a killed run needed this record to tell the old name from a typo.
        run.journal.update(old, unfinished=None)
        if old in settings.nodes:
            message = f"the declaration still lists {old}, which stays out; delete it there"
            result = result.with_notes(Notice("node-still-declared", message))
    if plan.order is not Order.ADD_ONLY:
        return result.with_details({"replaced": old})
    if plan.has_work:
        return result.with_notes(Notice("nothing-to-remove", f"nothing to remove: {plan.reason}"))
    return result.with_notes(Notice("nothing-to-replace", f"nothing to replace: {plan.reason}"))

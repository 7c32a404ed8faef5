"""Run a replacement. ``execute_replacement`` shows its steps in order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.expansion import installers, waiting_hosts
from metalk8s_expand.operations.expansion import workflow as expansion_workflow
from metalk8s_expand.operations.expansion.request import ExpandOptions
from metalk8s_expand.operations.queue.store import delete_requests
from metalk8s_expand.operations.removal import workflow as removal_workflow
from metalk8s_expand.operations.removal.cleanup import find_remains
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.planning.planner import discover_and_plan
from metalk8s_expand.operations.replacement.plan import ReplacementPlan, ReplacementRequest
from metalk8s_expand.operations.replacement.planner import compute_plan
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform import errors
from metalk8s_expand.platform.clock import Wait, retry_until, run_task, wait_until
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import Hint, Notice, build_command, to_notice
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals, orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import OperationResult, PhaseLog, PhaseName
from metalk8s_expand.runs.reports.storage import read_cluster_state
from metalk8s_expand.runs.slow_master import wait_for_services

# The first half may have restarted an API server or caused an election.
HANDOVER_TIMEOUT_S = 30.0


def execute_replacement(
    run: RunContext, settings: Settings, request: ReplacementRequest
) -> Iterator[OperationResult]:
    """Yield the result of each half. The second needs the first to succeed."""
    started, notes = run.clock.now(), []
    plan = _plan(run, settings, request)
    if request.old in run.busy and plan.order is not Order.ADD_ONLY:
        approvals.begin(run, settings, plan, request.options.plan)
        # An earlier run's jobs keep changing the old node until they are killed.
        notes.append(orphaned_jobs.kill_jobs(run, request.old))
        plan = _plan(run, settings, request)
    with run.keep_alive(interruptible=True):
        resumption = waiting_hosts.Resumption(run, settings, plan.addition.plan)
        raise_if_error(resumption.finish(plan.addition.hosts).error())
    removes_first, old = plan.order is Order.REMOVE_FIRST, plan.observed
    if removes_first and old.presence.is_deployed and not (request.options.force or old.is_leaving):
        _ensure_new_host_passes(run, settings, plan)

    for warning in plan.warnings:
        run.progress(request.old, "warning", warning)
    phases = PhaseLog(run.clock.now)
    phases.record(PhaseName.PLANNING, started)
    with run.keep_alive(interruptible=True):
        cluster_before = read_cluster_state(run.cluster)
    approvals.begin(run, settings, plan, request.options.plan)
    removal_workflow.record_intents(run, settings, plan.removal, staying=[request.new])

    first = _remove(run, settings, plan) if removes_first else _add(run, settings, plan)
    first = replace(first, cluster_before=cluster_before, phases=[*phases.as_list(), *first.phases])
    first = first.with_details({"replacement": {**plan.summarize(), "digest": plan.digest}})
    yield first.with_notes(*notes, *plan.warnings)
    # Once the old node is gone, a failed cleanup must not keep its replacement out.
    if not first.report.ok and "removed" not in first.details:
        return

    if removes_first:
        second = _add(run, settings, plan, first.report.snapshot)
    else:
        second = _remove(run, settings, plan)
    if first.report.ok and second.report.ok:
        try:
            second = _finish(run, settings, plan, second)
        except errors.ExpandError as error:
            second = second.with_failure(error)
    yield second


def _plan(run: RunContext, settings: Settings, request: ReplacementRequest) -> ReplacementPlan:
    """Raise an error if either half must not start."""
    if request.new in run.busy:
        raise errors.LockedError(
            "a job of an interrupted run is still running on this node, so nothing was started",
            code="node-busy",
            node=request.new,
            problems=[to_notice(run.busy[request.new])],
            hint=Hint(
                "run the same command again once it ends; if it is stuck, first remove the node: ",
                build_command("remove_node", request.new),
            ),
        )
    # The old node must not leave while the new one cannot be deployed.
    new = settings.node(request.new)
    traits = installers.get_installer(run.cluster, new).traits
    run_task(wait_for_services(run, new.name, "plan", traits.required_services), run.clock)
    with run.keep_alive(interruptible=True):
        run.progress(request.old, "plan", "checking the old node and the new host")
        plan = compute_plan(run.cluster, settings, request, run.clock, run.progress, run)
    raise_if_error(plan.rejection)
    if plan.addition.plan.deploying:
        capacity.ensure_space(run.cluster.opts)
    if (plan.addition.plan.deploying and new.is_etcd) or plan.observed.member:
        raise_if_error(orphaned_jobs.find_membership_conflict(run, request.old))
    return plan


def _ensure_new_host_passes(run: RunContext, settings: Settings, plan: ReplacementPlan) -> None:
    """Run the deployment's own check of the new host before a working node leaves for it."""
    for planned in plan.addition.plan.nodes:
        node, adjustments = planned.node, planned.adjustments
        if planned.is_prepared:
            # It has just passed that check.
            continue
        installer = installers.get_installer(run.cluster, node)
        problems = []
        if plan.observed.keeps_host:
            # Unlike salt-ssh, the old minion changes nothing on a host that is still in service.
            old = replace(node, name=plan.request.old)
            with run.keep_alive(interruptible=True):
                failures = installer.check_prepared_hosts(run.cluster, [old])
            problems = list(map(to_notice, failures.values()))
        elif adjustments.inspection_error:
            problems = [to_notice(adjustments.inspection_error)]
        elif adjustments.preparation is not None:
            problems = installer.check_new_host(run, settings, node, adjustments.preparation)
        if problems:
            raise errors.PreflightError(
                "the new host has not passed the deployment's own check, so nothing was removed",
                node=node.name,
                problems=problems,
                hint=Hint("fix that, and then run: ", plan.request.build_command()),
            )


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
    removal = removal_workflow.adopt_plan(run, settings, plan.removal)
    result = removal_workflow.execute_removal(removal)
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
        error=errors.UnreachableError,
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


def _ensure_same_node(plan: ReplacementPlan, found: NodeInventory) -> None:
    """Raise ConflictError if the removal has found a Node or a member that was not planned."""
    old = plan.old_node
    has_other_node = found.node and old.get("uid") != get_uid(found.node)
    has_other_member = found.member and old.get("member") != f"{found.member.id:x}"
    if has_other_node or has_other_member:
        raise errors.ConflictError(
            "its Node or its etcd member is no longer the planned one, so it was not removed",
            code="plan-changed",
            node=found.name,
            hint=Hint("read the new plan: ", plan.request.preview_command),
        )


def _ensure_in_service(observed: Observation, node_obj: NodeObject | None) -> None:
    """Raise DeployError unless the new node can take over the old one's Pods."""
    problems = health.find_node_problems(observed.new, node_obj)
    problems += health.find_cordon_problems(node_obj or {})
    if problems:
        raise errors.DeployError(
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
        error=errors.DeployError,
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

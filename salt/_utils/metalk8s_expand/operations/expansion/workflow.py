"""Add nodes within an open run: ``plan_expansion``, and then ``execute_expansion``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.health.verification import COREDNS
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.expansion import completion, host_checks
from metalk8s_expand.operations.expansion.operation import REJECTED_CODE, Expansion
from metalk8s_expand.operations.expansion.planning import preview
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan, SelectPlan
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.expansion.roles import forget_verified
from metalk8s_expand.operations.expansion.scheduling import schedule
from metalk8s_expand.operations.expansion.verify.final_checks import (
    find_unready_pods,
    run_final_checks,
)
from metalk8s_expand.operations.expansion.verify.pod_verification import list_untested
from metalk8s_expand.platform.errors import ConflictError, raise_if_error
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    label_with_node,
    serialize_details,
    serialize_texts,
)
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import (
    UNCHANGED_CODE,
    ClusterStateData,
    FollowUpData,
    OperationResult,
    PhaseName,
    ReportDetails,
)
from metalk8s_expand.runs.reports.storage import read_cluster_state
from metalk8s_expand.runs.steps import StepName


@dataclass(frozen=True)
class PlannedExpansion:
    """An expansion that has passed its checks, and has not changed anything yet."""

    expansion: Expansion
    # Its plan without the busy nodes and the hosts that failed their checks.
    usable: Plan
    # The selected nodes, or None for all.
    names: tuple[str, ...] | None
    cluster_before: ClusterStateData | None = None


def plan_expansion(
    run: RunContext,
    settings: Settings,
    request: ExpandRequest,
    options: ExpandOptions,
    select_plan: SelectPlan | None = None,
) -> PlannedExpansion:
    """Check the cluster, plan, and check the hosts. Raise if the expansion must not start."""
    cluster, started = run.cluster, run.clock.now()
    with run.keep_alive(interruptible=True), cluster.cache_reads():
        run.progress("", "plan", "checking the cluster")
        plan, names, _, warnings, risks = preview.plan_and_check(
            cluster,
            read_snapshot(cluster),
            settings,
            request,
            options,
            run.base_clock,
            raise_if_error,
            run.earlier_jobs,
            run.busy,
            select_plan,
        )
        cluster_before = read_cluster_state(cluster)
        expansion = Expansion.create(run, settings, options, plan)
        report_warnings(expansion, warnings, risks)
        expansion.phases.record(PhaseName.PLANNING, started)
        usable = host_checks.select_usable_nodes(expansion)
        if usable.deploying:
            capacity.ensure_space(cluster.opts)
    # Any minion can send a request to the queue, so one never overrules an operator.
    covered = replace(usable, unchanged=()) if select_plan else plan
    run.journal.record_request(plan.unfinished, staying=usable.kept & covered.kept)
    arguments = request.to_saved(settings, plan.names)
    approvals.begin(run, settings, covered, options.plan, arguments, plan.redeployments)
    return PlannedExpansion(expansion, usable, names, cluster_before)


def adopt_preview(
    run: RunContext, settings: Settings, options: ExpandOptions, approved: ExpansionPreview
) -> PlannedExpansion:
    """Set up an expansion from a plan that this run has already made and checked."""
    plan = approved.plan
    expansion = Expansion.create(run, settings, options, plan)
    report_warnings(expansion, approved.warnings, approved.warnings)
    host_checks.announce(expansion, plan)
    host_checks.record(expansion, plan, approved.hosts)
    return PlannedExpansion(expansion, plan, plan.names)


def execute_expansion(planned: PlannedExpansion) -> OperationResult:
    """An error before the first change is raised. Later errors are part of the result."""
    expansion = planned.expansion
    run, plan = expansion.run, expansion.plan
    run.ensure_not_stopped()
    for name in plan.unrecorded_successes:
        # The master's job cache, which alone shows that success, expires after a day.
        run.journal.update(name, unfinished=None)
    changing = select_nodes_to_change(expansion, planned.usable)
    # MetalK8s's UI does not take our lock, and checking many hosts takes minutes.
    run.ensure_alone()
    expansion.leftover_learners = {
        name: url for name, url in plan.learners.items() if name not in run.busy
    }
    completion.clean_up_learners(expansion)
    if changing.adds_etcd_member and not expansion.snapshot:
        _take_snapshot(expansion)
    set_up_salt_ssh(expansion, changing)
    run.progress.set_node_count(len(changing.nodes))
    if not plan.is_empty:
        run.journal.update_checks(due=[COREDNS])
    run.workloads.accept(changing.accepted_losses)
    already_unready = find_unready_pods(run, changing)

    draining, deploying = changing.select(StepName.DRAIN), changing.deploying
    to_update = changing.without(deploying | draining)
    to_deploy = changing.only(deploying - draining)
    to_drain = changing.only(draining)
    # A node that is to be drained stays in service until its turn.
    expansion.unverified = changing.select(StepName.UNCORDON) - draining
    # A deployment may need the minions that these nodes' steps reconnect.
    schedule(expansion, to_update)
    _refresh_mine(expansion, changing)
    try:
        schedule(expansion, to_deploy)
        schedule(expansion, to_drain)
    finally:
        expansion.pod_test.delete_waiting_pair()

    check_cluster = partial(run_final_checks, expansion, plan, planned.names)
    completion.finish_run(expansion, planned.usable, already_unready, check_cluster)
    result = _build_result(planned)
    if result.report.ok:
        forget_verified(run, plan)
        run.journal.cover_nodes(plan.redeployments)
    return result


def report_warnings(
    expansion: Expansion, warnings: Sequence[Notice], risks: Sequence[Notice]
) -> None:
    """Add the warnings to the report, and print the risks that the run is about to take."""
    for name in expansion.plan.unchanged:
        expansion.notes.append(label_with_node(UNCHANGED_CODE, name, "nothing to change"))
    expansion.notes += warnings
    for each in warnings:
        if each.code == "node-cordoned" and each.node:
            expansion.nodes[each.node].stays_cordoned = True
    for each in risks:
        expansion.run.progress("", "warning", each)


def select_nodes_to_change(expansion: Expansion, plan: Plan) -> Plan:
    """Fail the rejected nodes, and omit them and those that the run only waits for."""
    for each in plan.rejected:
        expansion.errors[each.name] = ConflictError(
            Hint(each.blocker or ""),
            code=REJECTED_CODE,
            hint=Hint("fix this, then check the plan: ", plan.build_preview_command(each.name)),
        )
    return plan.only([each.name for each in plan.nodes if each.changes_node])


def set_up_salt_ssh(expansion: Expansion, plan: Plan) -> None:
    """Create salt-ssh's shared files up front, so that concurrent jobs do not race for them."""
    with expansion.phases.measure(PhaseName.SALT_SSH):
        if any(each.traits.uses_salt_ssh and not each.is_prepared for each in plan.nodes):
            with expansion.run.keep_alive():
                expansion.run.cluster.salt_ssh().create_shared_files()


def _take_snapshot(expansion: Expansion) -> None:
    run = expansion.run
    run.lock.check()
    started = run.clock.now()
    expansion.snapshot = run.take_etcd_snapshot(expansion.settings)
    if expansion.snapshot is not None:
        expansion.phases.record(PhaseName.SNAPSHOT, started)
    run.lock.check()


def _refresh_mine(expansion: Expansion, plan: Plan) -> None:
    """Update the entries that the deployments read, because each one updates only its own node's.

    This comes before them, since on Salt 3006.27 an update can stall a minion's state for a minute.
    The returns are not awaited: a deployment reads the mine only after its own node's update and
    further jobs, and a minion that is down keeps its entry.
    """
    if not any(each.adjustments.mine_updates for each in plan.nodes):
        return
    minions = expansion.run.cluster.minions()
    with expansion.attempt("the refresh of the Salt mine"):
        if idle := minions.accepted(plan.mine_sources).difference(expansion.run.busy):
            minions.send_job(sorted(idle), "mine.update", [], timeout_s=0)


def _build_result(planned: PlannedExpansion) -> OperationResult:
    expansion = planned.expansion
    plan = expansion.plan
    is_stopped = bool(expansion.run.stop_requested())
    follow_up: list[FollowUpData] = []
    with expansion.attempt("the check for follow-up work"):
        follow_up = completion.collect_follow_up(expansion, plan)
    report = expansion.build_report(expansion.build_node_reports(), is_stopped)
    untested = [*expansion.untested, *list_untested(expansion, plan)]
    details: ReportDetails = {
        "follow_up": follow_up,
        "untested": serialize_texts(untested),
        "untested_details": serialize_details(untested),
        "unchanged_nodes": list(plan.unchanged),
        "planned_work": {kind: list(names) for kind, names in plan.deferred_work.items()},
        "changes": plan.summarize_changes(),
    }
    return OperationResult(
        report, plan.is_empty, expansion.phases.as_list(), details, planned.cluster_before
    )

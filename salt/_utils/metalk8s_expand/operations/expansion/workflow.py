"""Add nodes within an open run: ``plan_expansion``, and then ``execute_expansion``.

Planning changes no node or host, except that it starts the minions of prepared hosts.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.health.verification import COREDNS
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.expansion import scheduling, waiting_hosts
from metalk8s_expand.operations.expansion.completion import (
    clean_up_learners,
    collect_follow_up,
    finish_run,
)
from metalk8s_expand.operations.expansion.operation import MINION_LOG, Expansion
from metalk8s_expand.operations.expansion.planning import preview
from metalk8s_expand.operations.expansion.planning.plan import (
    ExpansionPreview,
    Plan,
    SelectPlan,
    adds_etcd_member,
)
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.expansion.roles import forget_verified
from metalk8s_expand.operations.expansion.scheduling import schedule
from metalk8s_expand.operations.expansion.verify.final_checks import (
    find_unready_pods,
    run_final_checks,
)
from metalk8s_expand.operations.expansion.verify.pod_verification import list_untested
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preflight.render import format_unknown_checks
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ConflictError, LockedError, raise_if_error
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    build_command,
    label_with_node,
    serialize_details,
    serialize_texts,
    to_notice,
)
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals, orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.events import StepState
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

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class PlannedExpansion:
    """An expansion that has passed its checks, and has not run a step yet."""

    expansion: Expansion
    plan: Plan
    # The plan without the busy nodes and the hosts that failed their checks.
    usable: Plan
    # The selected nodes, or None for all.
    names: tuple[str, ...] | None
    cluster_before: ClusterStateData | None


def plan_expansion(
    run: RunContext,
    settings: Settings,
    request: ExpandRequest,
    options: ExpandOptions,
    select_plan: SelectPlan | None = None,
) -> PlannedExpansion:
    """Check the cluster, plan, and check the hosts. Raise if the expansion must not start."""
    started = run.clock.now()
    with run.keep_alive(interruptible=True), run.cluster.cache_reads():
        run.progress("", "plan", "checking the cluster")
        snapshot = read_snapshot(run.cluster)
        plan, names, _, warnings = preview.plan_and_check(
            run.cluster,
            snapshot,
            settings,
            request,
            options,
            run.base_clock,
            raise_if_error,
            run.earlier_jobs,
            run.busy,
            select_plan,
        )
        cluster_before = read_cluster_state(run.cluster)
        expansion = Expansion.create(run, settings, options)
        record_plan_notes(expansion, plan, warnings)
        usable = select_usable_nodes(expansion, plan, started)
        if usable.deploying:
            capacity.ensure_space(run.cluster.opts)
    # Any minion can send a request to the queue, so one never overrules an operator.
    covered = replace(usable, unchanged=()) if select_plan else plan
    run.journal.record_request(plan.unfinished, staying=usable.kept & covered.kept)
    arguments = request.to_saved(settings, plan.names)
    approvals.begin(run, settings, covered, options.plan, arguments, plan.redeployments)
    return PlannedExpansion(expansion, plan, usable, names, cluster_before)


def adopt_preview(
    run: RunContext, settings: Settings, options: ExpandOptions, approved: ExpansionPreview
) -> PlannedExpansion:
    """Set up an expansion from a plan that this run has already made and checked."""
    plan = approved.plan
    expansion = Expansion.create(run, settings, options)
    record_plan_notes(expansion, plan, [*approved.warnings, *list_host_warnings(approved.hosts)])
    for node in plan.hosts_to_check:
        run.progress.step(node.name, StepName.CHECK_SSH, StepState.STARTED)
    expansion.record_host_checks(plan, approved.hosts)
    return PlannedExpansion(expansion, plan, plan, plan.names, cluster_before=None)


def execute_expansion(planned: PlannedExpansion) -> OperationResult:
    """Create or update the Nodes, reconnect minions, deploy, verify and uncordon.

    An error before the first change is raised. Later errors are part of the result.
    """
    expansion = planned.expansion
    plan = expansion.plan = planned.plan
    run = expansion.run
    run.ensure_not_stopped()
    for name in plan.unrecorded_successes:
        # This node's deployment succeeded after the run that started it had exited. Record that
        # now, because the master's job cache expires after a day.
        run.journal.update(name, unfinished=None)
    changing = select_nodes_to_change(expansion, planned.usable)
    # MetalK8s's UI does not take our lock, and checking many hosts takes minutes.
    run.ensure_alone()
    expansion.leftover_learners = {
        name: url for name, url in plan.learners.items() if name not in run.busy
    }
    clean_up_learners(expansion)
    # A node that is to be drained stays in service until its turn.
    undrained = changing.without(changing.draining)
    expansion.unverified = {
        each.name for each in undrained.nodes if each.has_step(StepName.UNCORDON)
    }
    expansion.monitors_pod_network = plan.pod_network is not None
    take_snapshot_if_needed(expansion, changing)
    with expansion.phases.measure(PhaseName.SALT_SSH):
        create_salt_ssh_files(run, changing)
    run.progress.set_node_count(len(changing.nodes))
    if not plan.is_empty:
        run.journal.update_checks(due=[COREDNS])
    run.workloads.accept(changing.accepted_losses)
    already_unready = find_unready_pods(run, changing)

    # Deploy last, after minions have been reconnected: a deployment may need them.
    schedule(expansion, undrained.without(changing.deploying))
    refresh_mine(expansion, changing)
    try:
        scheduling.deploy_nodes(expansion, undrained.only(changing.deploying))
        schedule(expansion, changing.only(changing.draining))
    finally:
        expansion.pod_test.delete_waiting_pair()

    check_cluster = partial(run_final_checks, expansion, plan, planned.names)
    finish_run(expansion, planned.usable, already_unready, check_cluster)
    result = _build_result(planned)
    if result.report.ok:
        forget_verified(run, plan)
        run.journal.cover_nodes(plan.redeployments)
    return result


def _build_result(planned: PlannedExpansion) -> OperationResult:
    expansion = planned.expansion
    plan = planned.plan
    is_stopped = bool(expansion.run.stop_requested())
    follow_up: list[FollowUpData] = []
    with expansion.attempt("the check for follow-up work"):
        follow_up = collect_follow_up(expansion, plan)
    report = expansion.build_report(expansion.build_node_reports(plan), is_stopped)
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


def record_plan_notes(expansion: Expansion, plan: Plan, warnings: Sequence[Notice]) -> None:
    """Add the plan's warnings and unchanged nodes to the report, and print the urgent warnings.

    The report gets one note for each node that needs no change, and one for each item of
    ``warnings``, which is the complete list. Only ``plan.warnings``, the risks that the run is
    about to take (such as a restart of CoreDNS for each node), are also printed right away. The
    plan itself is not printed.
    """
    expansion.notes += [
        label_with_node(UNCHANGED_CODE, name, "nothing to change") for name in plan.unchanged
    ]
    expansion.notes += warnings
    for each in warnings:
        if each.code == "node-cordoned" and each.node:
            expansion.nodes[each.node].stays_cordoned = True
    for warning in plan.warnings:
        expansion.run.progress("", "warning", warning)


def select_usable_nodes(expansion: Expansion, plan: Plan, planning_started: float) -> Plan:
    """Check the hosts, and return the plan without the busy nodes and the hosts that failed."""
    available = exclude_busy_nodes(expansion, plan)
    expansion.phases.record(PhaseName.PLANNING, planning_started)
    hosts = check_hosts(expansion, available)
    if not expansion.options.skip_failed:
        raise_if_error(hosts.error())
    expansion.notes += list_host_warnings(hosts)
    return available.without(hosts.failed)


def exclude_busy_nodes(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan without the nodes on which a Salt job of an earlier run is still running.

    An error is recorded for each excluded node. If such a job may be adding an etcd member, the
    etcd nodes that this run would deploy are excluded too. Other nodes are not affected.
    """
    run = expansion.run
    excluded = []
    for node_plan in plan.only(run.busy).nodes:
        name = node_plan.name
        excluded.append(name)
        expansion.errors[name] = LockedError(
            "a job of an interrupted run is still running on this node, so the node was skipped",
            code="node-busy",
            node=name,
            problems=[to_notice(run.busy[name])],
            hint=_build_busy_node_hint(node_plan.node),
            log=MINION_LOG,
        )
    for node_plan in plan.without(excluded).nodes:
        if not node_plan.deploys_etcd:
            continue
        if conflict := orphaned_jobs.find_membership_conflict(run, node_plan.name):
            expansion.errors[node_plan.name] = conflict
            excluded.append(node_plan.name)
    if excluded:
        log.debug("excluded because of earlier jobs: %s", format_first_names(excluded))
    return plan.without(excluded)


def _build_busy_node_hint(node: NodeSpec) -> Hint:
    wait = "wait for the job to finish and run the same command again"
    remove = build_command("remove_node", node.name)
    if node.is_etcd:
        # Killing the job could leave etcd with a voter that never starts. A removal handles that.
        return Hint(f"{wait}; if it is stuck, remove the node: ", remove)
    kill = Command(f"salt {node.name} saltutil.kill_job JOB")
    return Hint(f"{wait}; to kill the job: ", kill, "; to remove the node instead: ", remove)


def check_hosts(expansion: Expansion, plan: Plan) -> PreflightResult:
    """Run the preflight checks over SSH on every host that the plan will change.

    The minions of prepared hosts start meanwhile. The results are returned, and also recorded in
    ``expansion``. A failed check does not raise.
    """
    if plan.is_empty:
        return PreflightResult()
    run = expansion.run
    for node in plan.hosts_to_check:
        run.progress.step(node.name, StepName.CHECK_SSH, StepState.STARTED)
    started_at = run.clock.monotonic()
    resumption = waiting_hosts.Resumption(run, expansion.settings, plan)
    resumption.start()
    hosts = preflight_hosts.run_host_preflight(
        run.cluster,
        plan.hosts_to_check,
        expansion.settings,
        run.clock,
        run.progress,
        starting=resumption.nodes,
    )
    hosts = resumption.finish(hosts)
    expansion.hosts.record_unique(dict.fromkeys(hosts.unique_hosts, started_at))
    expansion.hosts.record_unique(resumption.unique_at)
    expansion.record_host_checks(plan, hosts)
    run.ensure_not_stopped()
    run.journal.try_save()
    return hosts


def list_host_warnings(hosts: PreflightResult) -> list[Notice]:
    """Return the preflight warnings, followed by one line for each inconclusive check."""
    warnings: list[Notice] = [
        finding.as_notice for finding in hosts.findings if finding.severity == Severity.WARNING
    ]
    return warnings + format_unknown_checks(hosts.findings)


def select_nodes_to_change(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan with only the nodes to change, and record an error for each rejected node.

    A node is rejected if planning found a reason why the run cannot add or repair it.
    """
    for node_plan in plan.rejected:
        expansion.errors[node_plan.name] = ConflictError(
            Hint(node_plan.blocker or ""),
            code="node-rejected",
            hint=Hint(
                "fix this, then check the plan: ", plan.build_preview_command(node_plan.name)
            ),
        )
    return plan.only([node_plan.name for node_plan in plan.nodes if node_plan.changes_node])


def take_snapshot_if_needed(expansion: Expansion, plan: Plan) -> None:
    """Take an etcd snapshot if the plan adds a member, unless the run has one."""
    if expansion.snapshot or not adds_etcd_member(plan):
        return
    run = expansion.run
    run.lock.check()
    started = run.clock.now()
    expansion.snapshot = run.take_etcd_snapshot(expansion.settings)
    if expansion.snapshot is not None:
        expansion.phases.record(PhaseName.SNAPSHOT, started)
    run.lock.check()


def refresh_mine(expansion: Expansion, plan: Plan) -> None:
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


def create_salt_ssh_files(run: RunContext, plan: Plan) -> None:
    """Create salt-ssh's shared files up front, so that concurrent deployments do not race for them.

    Only MetalK8s's deployment uses salt-ssh, and not for a prepared host.
    """
    if any(each.traits.uses_salt_ssh and not each.is_prepared for each in plan.nodes):
        with run.keep_alive():
            run.cluster.salt_ssh().create_shared_files()

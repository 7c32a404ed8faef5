"""Prepare hosts within an open run. What earlier runs left unfinished stays for ``expand``."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.expansion import workflow
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.expansion.scheduling import FailureStreak, prepare_node
from metalk8s_expand.operations.preparation import planner
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import OperationResult, PhaseName, ReportDetails
from metalk8s_expand.runs.reports.storage import read_cluster_state
from metalk8s_expand.runs.scheduler import run_tasks
from metalk8s_expand.runs.steps import StepName


def prepare_hosts(
    run: RunContext, settings: Settings, request: ExpandRequest, options: ExpandOptions
) -> OperationResult:
    """Plan, check the hosts and prepare them. Only an error before the first change is raised."""
    cluster = run.cluster
    started = run.clock.now()
    with run.keep_alive(interruptible=True), cluster.cache_reads():
        run.progress("", "plan", "checking the cluster")
        snapshot = read_snapshot(cluster)
        plan = planner.plan_and_check(
            cluster,
            snapshot,
            settings,
            request,
            options.plan,
            run.base_clock,
            raise_if_error,
            run.earlier_jobs,
        )
        # Even a host that is off, or fails its checks, must not stay trusted.
        run.trusted_hosts.update({each.name: each.node for each in plan.nodes})
        cluster_before = read_cluster_state(cluster)
        expansion = Expansion.create(run, settings, options)
        workflow.record_plan_notes(expansion, plan, plan.warnings)
        usable = workflow.select_usable_nodes(expansion, plan, started)

    former_nodes = [name for name, state in expansion.nodes.items() if state.is_former_node]
    usable = planner.reject_former_nodes(usable, former_nodes)
    changing = workflow.select_nodes_to_change(expansion, usable)
    if changing.nodes:
        approvals.begin(run, settings, plan, options.plan, request.to_saved(settings, plan.names))
        _prepare_all(expansion, changing)

    report = expansion.build_report(expansion.build_node_reports(plan), bool(run.stop_requested()))
    details: ReportDetails = {
        "unchanged_nodes": list(plan.unchanged),
        "prepared": [
            name for name in _list_prepared(expansion, plan) if name not in expansion.errors
        ],
    }
    return OperationResult(
        report, plan.is_empty, expansion.phases.as_list(), details, cluster_before
    )


def _list_prepared(expansion: Expansion, plan: planner.PreparationPlan) -> list[str]:
    prepared = {name for name, state in expansion.nodes.items() if state.is_prepared}
    return sorted(prepared.union(plan.prepared))


def _prepare_all(expansion: Expansion, plan: Plan) -> None:
    run = expansion.run
    capacity.ensure_space(run.cluster.opts)
    # An upgrade may have started while the hosts were checked.
    run.ensure_alone()
    with expansion.phases.measure(PhaseName.SALT_SSH):
        workflow.create_salt_ssh_files(run, plan)
    run.progress.set_node_count(len(plan.nodes))
    expansion.plans.update({node_plan.name: node_plan for node_plan in plan.nodes})
    streak = FailureStreak(StepName.PREPARE)

    def prepare(node: NodeSpec) -> Task[None]:
        yield from prepare_node(expansion, node, streak)
        if expansion.nodes[node.name].is_prepared:
            run.journal.node_finished(node.name)

    tasks = {node_plan.name: prepare(node_plan.node) for node_plan in plan.nodes}
    with run.journal.batch_writes():
        run_tasks(tasks, run.clock, plan.max_parallel)

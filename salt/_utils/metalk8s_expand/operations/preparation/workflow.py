"""Prepare hosts within an open run. What earlier runs left unfinished stays for ``expand``."""

from __future__ import annotations

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.expansion import host_checks, workflow
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.expansion.scheduling import schedule
from metalk8s_expand.operations.preparation import planner
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.salt import capacity
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import OperationResult, PhaseName, ReportDetails
from metalk8s_expand.runs.reports.storage import read_cluster_state


def prepare_hosts(
    run: RunContext, settings: Settings, request: ExpandRequest, options: ExpandOptions
) -> OperationResult:
    """Plan, check the hosts and prepare them. Only an error before the first change is raised."""
    cluster, started = run.cluster, run.clock.now()
    with run.keep_alive(interruptible=True), cluster.cache_reads():
        run.progress("", "plan", "checking the cluster")
        plan, warnings = planner.plan_and_check(
            cluster,
            read_snapshot(cluster),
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
        expansion = Expansion.create(run, settings, options, plan)
        workflow.report_warnings(expansion, warnings, warnings)
        expansion.phases.record(PhaseName.PLANNING, started)
        usable = host_checks.select_usable_nodes(expansion)

    former_nodes = [name for name, state in expansion.nodes.items() if state.is_former_node]
    usable = planner.reject_former_nodes(usable, former_nodes)
    changing = workflow.select_nodes_to_change(expansion, usable)
    if changing.nodes:
        approvals.begin(run, settings, plan, options.plan, request.to_saved(settings, plan.names))
        capacity.ensure_space(cluster.opts)
        # An upgrade may have started while the hosts were checked.
        expansion.run.ensure_alone()
        workflow.set_up_salt_ssh(expansion, changing)
        run.progress.set_node_count(len(changing.nodes))
        schedule(expansion, changing)

    report = expansion.build_report(expansion.build_node_reports(), bool(run.stop_requested()))
    prepared = {name for name, state in expansion.nodes.items() if state.is_prepared}
    details: ReportDetails = {
        "unchanged_nodes": list(plan.unchanged),
        "prepared": sorted(prepared.union(plan.prepared).difference(expansion.errors)),
    }
    return OperationResult(
        report, plan.is_empty, expansion.phases.as_list(), details, cluster_before
    )

"""Plan an expansion, and check whether it may start. A run and its preview share all checks."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any, NamedTuple

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.snapshots import predict_failure
from metalk8s_expand.cluster.hosts import unverified_hosts
from metalk8s_expand.cluster.snapshot import ClusterSnapshot, read_snapshot
from metalk8s_expand.operations.expansion.planning import node_diagnosis, refusals
from metalk8s_expand.operations.expansion.planning.pending_work import add_pending_work
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan, SelectPlan
from metalk8s_expand.operations.expansion.planning.planner import Planner
from metalk8s_expand.operations.expansion.planning.warnings import find_warnings, predict_risks
from metalk8s_expand.operations.expansion.request import (
    ExpandOptions,
    ExpandRequest,
    build_expand_command,
)
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.runs import approvals, unfinished
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.reader import describe_unfinished, read_journal
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.plans import Refuse


class CheckedPlan(NamedTuple):
    plan: Plan
    # The results of ``select_nodes``.
    names: tuple[str, ...] | None
    skipped: dict[str, Notice]
    warnings: list[Notice]
    # The warnings that a run prints before it starts.
    risks: list[Notice]


def plan_and_check(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    request: ExpandRequest,
    options: ExpandOptions,
    clock: Clock,
    refuse: Refuse,
    earlier_jobs: Collection[str] = (),
    busy: Collection[str] = (),
    select_plan: SelectPlan | None = None,
) -> CheckedPlan:
    """Plan an expansion, and make every check that does not need its hosts."""
    names, skipped = select_nodes(cluster, snapshot, settings, request, refuse)
    nodes = settings.select_nodes(names)
    refuse(cluster_checks.check_cluster(cluster, snapshot, settings, nodes, earlier_jobs))

    planner = Planner(cluster, snapshot, settings, clock)
    plan = planner.compute(names, request.options, names if names and request.overrides else ())
    plan = node_diagnosis.add_silent_minions(cluster, snapshot, plan, planner.risks.extend)
    plan = add_pending_work(cluster, snapshot, settings, plan, planner.risks.extend)
    preview_command = request.build_preview_command("plan")
    refuse(approvals.find_change(cluster.opts, settings, plan, options.plan, preview_command))
    omitted = set(plan.names)
    plan = select_plan(plan) if select_plan else plan
    omitted -= set(plan.names)

    idle = plan.without(busy)
    refuse(
        idle.rejection
        or refusals.check_voters(cluster, snapshot.members or (), idle.nodes)
        or node_diagnosis.check_ca_minion(cluster, settings, idle)
    )
    refuse(refusals.check_consent(plan, options, partial(build_expand_command, request, options)))
    risks = [each for each in planner.risks if each.node not in omitted]
    risks += predict_risks(cluster, snapshot, plan, clock)
    warnings = [*skipped.values(), *find_warnings(cluster, snapshot, settings, plan), *risks]
    return CheckedPlan(plan, names, skipped, warnings, risks)


def preview_expansion(
    cluster: ClusterContext,
    settings: Settings,
    request: ExpandRequest,
    options: ExpandOptions,
    clock: Clock,
    progress: Progress,
    preflight: bool,
    run: RunContext | None = None,
    save: bool = True,
    snapshot: ClusterSnapshot | None = None,
) -> ExpansionPreview:
    """Plan an expansion without taking the lock. With ``preflight``, also check its hosts.

    With ``save``, ``plan=DIGEST`` can approve it. A caller that holds the lock passes its ``run``.
    Without a ``snapshot``, the cluster is planned as it is now.
    """
    errors: list[ExpandError | None] = []
    with cluster.cache_reads():
        snapshot = snapshot or read_snapshot(cluster)
        earlier_jobs = run.earlier_jobs if run else ()
        plan, _, skipped, warnings, _ = plan_and_check(
            cluster, snapshot, settings, request, options, clock, errors.append, earlier_jobs
        )
        saved = serialize_plan(plan, settings, request)
        if save:
            saved = approvals.offer(cluster.opts, plan.kind, saved)
            # A report must not have this advice, because its run may have undone the removal.
            works = describe_unfinished(cluster, plan.unfinished, clock.now())
            warnings += [each for each in works if each.node not in skipped]
        if plan.adds_etcd_member:
            errors.append(predict_failure(settings.etcd_snapshot, snapshot.members or ()))
        hosts = PreflightResult()
        if preflight:
            hosts = preflight_hosts.run_host_preflight(
                cluster, plan.hosts_to_check, settings, clock, progress, snapshot
            )
            errors.append(None if options.skip_failed else hosts.error())
        else:
            warnings += unverified_hosts.predict_rejections(
                cluster.opts, settings, plan.hosts_to_check, is_declared=not request.overrides
            )
    error = next(filter(None, errors), None)
    return ExpansionPreview(plan, saved, error, warnings, hosts, has_checked_hosts=preflight)


def serialize_plan(plan: Plan, settings: Settings, request: ExpandRequest) -> dict[str, Any]:
    return {**plan.as_dict(), **request.to_saved(settings, plan.names)}


def select_nodes(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    request: ExpandRequest,
    refuse: Refuse,
) -> tuple[tuple[str, ...] | None, dict[str, Notice]]:
    """Return the nodes to work on (None for all), and why other selected ones are skipped.

    Only its exact name selects a node that was removed, or whose removal has begun.
    """
    names = request.selection.resolve(settings)
    selected = settings.nodes if names is None else names
    record = read_journal(cluster.kube)
    left_out = unfinished.find_left_out(record, snapshot.nodes, settings.nodes)
    exact = set(request.selection.nodes or ())
    works = unfinished.select_open(record, snapshot.nodes, settings.nodes)
    refuse(unfinished.check_not_rebooting(sorted(exact), works))
    skipped = {name: left_out[name] for name in selected if name in left_out and name not in exact}
    return tuple(name for name in selected if name not in skipped) if skipped else names, skipped

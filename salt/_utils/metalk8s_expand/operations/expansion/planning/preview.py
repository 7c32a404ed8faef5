"""Plan an expansion, and check whether it may start.

``plan``, a dry run, the confirmation prompt and the real run all call ``plan_and_check``, so they
cannot disagree.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, cast

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.snapshots.backup import predict_failure
from metalk8s_expand.operations.expansion.options import ExpandOptions
from metalk8s_expand.operations.expansion.planning import planner, voter_restarts
from metalk8s_expand.operations.expansion.planning.minion_checks import (
    check_ca_minion,
    describe_unresponsive_minions,
)
from metalk8s_expand.operations.expansion.planning.pending_work import add_pending_work
from metalk8s_expand.operations.expansion.planning.plan import Plan, SelectPlan, adds_etcd_member
from metalk8s_expand.operations.expansion.planning.schema import PreviewData
from metalk8s_expand.operations.expansion.planning.warnings import find_warnings
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.problems import Problem, serialize_details, serialize_texts
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import Progress
from metalk8s_expand.runs.plans import find_plan_change

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ExpansionPreview:
    """What ``expand`` would do if it were run now."""

    plan: Plan
    # The plan with its warnings and check results, as it is returned to the caller.
    data: PreviewData
    # The first error that would stop the run from starting.
    error: ExpandError | None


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
) -> ExpansionPreview:
    """Plan an expansion without taking the lock. With ``preflight``, also check its hosts.

    With ``save``, the plan is saved in the master's cache under its digest. If
    ``expand plan=DIGEST`` later computes a different plan, it uses the saved one to report what has
    changed. A caller that already holds the lock passes its ``run``.
    """
    names = request.selection.resolve(settings)
    errors: list[ExpandError] = []

    def collect(error: ExpandError | None) -> None:
        if error is not None:
            log.debug("the run would be rejected: %s", error.code)
            errors.append(error)

    with cluster.cache_reads():
        plan, warnings = plan_and_check(cluster, settings, request, options, clock, collect, run)
        data = cast(PreviewData, {**plan.as_dict(), **request.to_saved(names)})
        data["warnings"] = serialize_texts(warnings)
        data["warning_details"] = serialize_details(warnings)
        if save:
            cache.save_plan(cluster.opts, data)
        if adds_etcd_member(plan):
            members = cluster.list_members()
            collect(predict_failure(settings.etcd_snapshot, members or ()))
        if preflight:
            hosts = preflight_hosts.run_host_preflight(
                cluster, plan.hosts_to_check, settings, clock, progress
            )
            data["preflight"] = hosts.as_dict()
            if not options.skip_failed:
                collect(hosts.error())

    first_error = errors[0] if errors else None
    data["refusal"] = first_error.as_dict() if first_error else None
    data["retcode"] = first_error.retcode if first_error else 0
    return ExpansionPreview(plan, data, first_error)


def plan_and_check(
    cluster: ClusterContext,
    settings: Settings,
    request: ExpandRequest,
    options: ExpandOptions,
    clock: Clock,
    handle_check: Callable[[ExpandError | None], None],
    run: RunContext | None = None,
    select_plan: SelectPlan | None = None,
) -> tuple[Plan, list[Problem]]:
    """Check the cluster, compute the plan, and return it with its warnings.

    ``handle_check`` receives the result of each check: an error, or None if it passed. A real run
    raises the first error, while a preview collects them. If ``run`` is given, nodes that are still
    busy with the jobs of an earlier run are not checked, because the run will skip them.
    ``select_plan``, if given, reduces the computed plan to the part that is to be run.
    """
    names = request.selection.resolve(settings)
    earlier_jobs = run.earlier_jobs if run else ()
    handle_check(
        cluster_checks.check_cluster(cluster, settings, settings.select_nodes(names), earlier_jobs)
    )

    undeclared = names if names and request.overrides else ()
    plan = planner.compute_plan(
        cluster, settings, names, clock, request.options.redeploy, undeclared
    )
    plan = add_pending_work(cluster, settings, plan)
    handle_check(find_plan_change(plan, options.plan, request.saved))
    if select_plan is not None:
        plan = select_plan(plan)

    available = plan.without(run.busy) if run else plan
    handle_check(available.rejection)
    handle_check(voter_restarts.find_error(cluster, available.nodes))
    handle_check(check_ca_minion(cluster, settings, available))

    warnings = find_warnings(cluster, settings, plan)
    warnings += describe_unresponsive_minions(cluster, settings, plan)
    return plan, warnings


def apply_saved_plan(
    opts: Mapping[str, Any], request: ExpandRequest, digest: str | None
) -> ExpandRequest:
    """Return the request, with omitted arguments taken from the plan that the operator reviewed.

    This lets ``expand plan=DIGEST`` select the same nodes without repeating the arguments.
    """
    if digest is None:
        return request
    saved_plan = cache.load_plan(opts, digest)
    log.debug("plan %s is %s", digest, "not in the cache" if saved_plan is None else "cached")
    return request.with_saved_plan(saved_plan)

"""Plan and perform the changes to the rest of the cluster that follow a node's removal."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.cluster_wide.removal import plan_list_updates, update_node_lists
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.runs.plans import UPDATE_PROXIES
from metalk8s_expand.runs.reports.phases import PhaseName


def add_pending_work(cluster: ClusterContext, settings: Settings, plan: RemovalPlan) -> RemovalPlan:
    """Return the plan with its cleanup. If the node is gone, that is what an earlier run left."""
    if plan.blockers:
        return plan
    with cluster.cache_reads():
        leaving = {plan.name: plan.roles} if plan.steps else {}
        work = plan_list_updates(cluster, settings, leaving)
        proxies = proxy_update.select_for_removal(
            cluster, settings, plan.name, plan.roles, is_leaving=bool(plan.steps)
        )
        proxies.discard(plan.name)
        if proxies:
            work[UPDATE_PROXIES] = sorted(proxies)
    return replace(plan, pending_work=work)


def clean_up(removal: Removal) -> None:
    """Do the plan's pending work."""
    plan = removal.plan
    with (
        removal.phases.measure(PhaseName.REFERENCES),
        removal.require("the update of the add-ons"),
    ):
        update_node_lists(removal, removal.departing_node, plan.pending_work)
    with (
        removal.phases.measure(PhaseName.PROXIES),
        removal.require("the update of the API proxies"),
    ):
        planned = plan.pending_work.get(UPDATE_PROXIES, ())
        was_master = bool(plan.steps) and roles.MASTER in plan.roles
        proxy_update.update_after_removal(removal, plan.name, was_master, planned)

"""Plan and perform the changes to the rest of the cluster that follow a node's removal."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments import proxy_update
from metalk8s_expand.deployments.removal import plan_list_updates, update_node_lists
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.runs.plans import UPDATE_PROXIES
from metalk8s_expand.runs.reports.phases import PhaseName


def add_pending_work(cluster: ClusterContext, settings: Settings, plan: RemovalPlan) -> RemovalPlan:
    """Return the plan with its cleanup. If the node is gone, that is what an earlier run left."""
    if plan.blockers:
        return plan
    with cluster.cache_reads():
        leaving = {plan.name: plan.roles} if plan.steps else {}
        work = plan_list_updates(cluster, settings, leaving)
        if proxies := _select_proxies(cluster, settings, plan) - {plan.name}:
            work[UPDATE_PROXIES] = sorted(proxies)
    return replace(plan, pending_work=work)


def _select_proxies(cluster: ClusterContext, settings: Settings, plan: RemovalPlan) -> set[str]:
    declared = settings.nodes.get(plan.name)
    if plan.steps and roles.MASTER in plan.roles:
        # Standalone proxies list every declared master, whether it exists or not.
        unaffected = _list_standalone_nodes(cluster) if declared else set()
        return set(proxy_update.list_proxies(cluster)) - unaffected
    known_roles = declared.roles if declared else plan.roles
    if known_roles and roles.MASTER not in known_roles:
        return set()
    # Without its Node, only the proxies can tell whether the node was a master.
    names = set(proxy_update.find_pending(cluster))
    if not declared:
        names.update(standalone_proxies.find_proxies_listing(cluster, plan.name))
    return names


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
        _update_proxies(removal)


def _update_proxies(removal: Removal) -> None:
    plan = removal.plan
    planned = plan.pending_work.get(UPDATE_PROXIES, ())
    was_master = bool(plan.steps) and roles.MASTER in plan.roles
    if not planned and not was_master:
        return
    cluster = removal.run.cluster
    standalone = _list_standalone_nodes(cluster)
    if was_master and standalone and plan.name in removal.settings.nodes:
        note = (
            f"the API proxies list {plan.name} as long as the pillar does; they skip it while it"
            " does not respond"
        )
        removal.notes.append(to_problem(note))
    standalone_proxies.mark_stale(cluster.kube, standalone.intersection(planned))
    proxy_update.update_proxies(removal, planned)


def _list_standalone_nodes(cluster: ClusterContext) -> set[str]:
    nodes = standalone_proxies.select_standalone_nodes(cluster, cluster.kube.nodes())
    return {get_name(node_obj) for node_obj in nodes}

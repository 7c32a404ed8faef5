"""Plan and perform the update of the API proxies, across all deployments.

An API proxy is the local load balancer through which a node reaches the Kubernetes API. It has a
fixed list of API servers.
"""

from __future__ import annotations

from collections.abc import Collection

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.deployments.cluster_wide.stale_proxies import mark_stale
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s.proxies import Proxies
from metalk8s_expand.deployments.resolver import DEPLOYMENTS
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.problems import to_problem
from metalk8s_expand.runs.operation import Operation

__all__ = [
    "Proxies",
    "find_pending",
    "inspect_proxies",
    "list_proxies",
    "select_for_removal",
    "update_after_removal",
    "update_proxies",
]

# MetalK8s comes last, because its restarts may cut this process off from the API.
_UPDATE_ORDER = tuple(reversed(DEPLOYMENTS))


def inspect_proxies(cluster: ClusterContext) -> Proxies:
    """Read the proxies that can be outdated without having the stale label."""
    return metalk8s_proxies.inspect(cluster)


def find_pending(cluster: ClusterContext) -> list[str]:
    """Return the nodes whose proxy needs an update now."""
    pending = []
    for deployment in _UPDATE_ORDER:
        pending += deployment.find_pending_proxies(cluster)
    return sorted(pending)


def list_proxies(cluster: ClusterContext) -> list[str]:
    """Return the nodes whose proxy is affected when an API server is added or removed."""
    return [
        get_name(node_obj)
        for node_obj in cluster.kube.nodes()
        if health.is_deployed(node_obj) and not termination.is_terminating(node_obj)
    ]


def update_proxies(
    operation: Operation, planned: Collection[str], required: Collection[str] = ()
) -> None:
    """Update those of the ``planned`` nodes' proxies that need it. Errors fail the run.

    The ``required`` nodes were up during planning, so it is a failure if they are down now.
    """
    if not planned:
        return
    run = operation.run
    with operation.require("the update of the API proxies"):
        run.ensure_can_continue("updating the API proxies")
        with run.keep_alive():
            for deployment in _UPDATE_ORDER:
                deployment.update_proxies(operation, set(planned), set(required))


def select_for_removal(
    cluster: ClusterContext,
    settings: Settings,
    name: str,
    node_roles: Collection[str],
    is_leaving: bool,
) -> set[str]:
    """Return the nodes whose proxy needs an update after a node leaves, or because it has left."""
    declared = settings.nodes.get(name)
    if is_leaving and roles.MASTER in node_roles:
        # Standalone proxies list every declared master, whether it exists or not.
        unaffected = _list_standalone_nodes(cluster) if declared else set()
        return set(list_proxies(cluster)) - unaffected
    known_roles = declared.roles if declared else node_roles
    if known_roles and roles.MASTER not in known_roles:
        return set()
    # Without its Node, only the proxies can tell whether the node was a master.
    names = set(find_pending(cluster))
    if not declared:
        names.update(standalone_proxies.find_proxies_listing(cluster, name))
    return names


def update_after_removal(
    operation: Operation, name: str, was_master: bool, planned: Collection[str]
) -> None:
    """Update the proxies that ``select_for_removal`` has selected."""
    if not planned and not was_master:
        return
    cluster = operation.run.cluster
    standalone = _list_standalone_nodes(cluster)
    if was_master and standalone and name in operation.settings.nodes:
        note = (
            f"the API proxies list {name} as long as the pillar does; they skip it while it"
            " does not respond"
        )
        operation.notes.append(to_problem(note))
    mark_stale(cluster.kube, standalone.intersection(planned))
    update_proxies(operation, planned)


def _list_standalone_nodes(cluster: ClusterContext) -> set[str]:
    nodes = standalone_proxies.select_standalone_nodes(cluster, cluster.kube.nodes())
    return {get_name(node_obj) for node_obj in nodes}

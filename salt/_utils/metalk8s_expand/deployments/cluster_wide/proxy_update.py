"""Plan and perform the update of the API proxies, across all deployments.

An API proxy is the local load balancer through which a node reaches the Kubernetes API. It has a
fixed list of API servers. Only MetalK8s's can be outdated without the stale label, or need a
restart.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments.cluster_wide.stale_proxies import is_maintained, mark_stale
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.metalk8s.proxies import Proxies, find_restarts
from metalk8s_expand.deployments.metalk8s.proxies import inspect as inspect_proxies
from metalk8s_expand.deployments.resolver import DEPLOYMENTS
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.runs.operation import Operation

__all__ = ["Proxies", "find_restarts", "inspect_proxies"]

# MetalK8s comes last, because its restarts may cut this process off from the API.
_UPDATE_ORDER = tuple(reversed(DEPLOYMENTS))


def find_pending(cluster: ClusterContext, only: Container[str] | None = None) -> list[str]:
    """Return the nodes whose proxy needs an update now. Those outside ``only`` may be missed."""
    found = [each.find_pending_proxies(cluster, only) for each in _UPDATE_ORDER]
    return sorted(name for names in found for name in names)


def list_proxies(nodes: Iterable[NodeObject]) -> list[str]:
    """Return the nodes whose proxy is affected when an API server is added or removed."""
    return [get_name(node_obj) for node_obj in nodes if is_maintained(node_obj)]


def update_proxies(operation: Operation, scope: ProxyScope) -> None:
    if not scope.planned:
        return
    # An update before an API server stops may fail, because the end of the run repeats it.
    handle_errors = operation.attempt if scope.stopping else operation.require
    with handle_errors("the update of the API proxies"):
        operation.run.ensure_can_continue("updating the API proxies")
        with operation.run.keep_alive():
            for deployment in _UPDATE_ORDER:
                deployment.update_proxies(operation, scope)


def select_for_removal(
    cluster: ClusterContext,
    settings: Settings,
    leaving: Mapping[str, Collection[str]],
    gone: Mapping[str, Collection[str]],
) -> set[str]:
    """Return the nodes whose proxy needs an update after nodes leave, or because they are gone.

    Both mappings have the known roles of those nodes, by name.
    """
    # Standalone proxies list every declared master, whether it exists or not.
    declared = {name for name, node in settings.nodes.items() if node.is_master}
    masters = {name for name, known in leaving.items() if roles.MASTER in known}
    # Without its Node, only the proxies can tell whether a node was a master.
    possible_masters = {
        name
        for name, known in {**leaving, **gone}.items()
        if name not in masters and (roles.MASTER in known or set(known) <= {roles.ETCD})
    }
    names = set(list_proxies(cluster.kube.nodes()) if masters else ())
    if masters and masters <= declared:
        names -= _list_standalone_nodes(cluster)
    if possible_masters:
        names.update(find_pending(cluster))
    if undeclared := possible_masters - declared:
        names.update(standalone_proxies.find_proxies_listing(cluster, undeclared))
    return names.difference(leaving, gone)


def update_after_removal(
    operation: Operation,
    outdated: Collection[str],
    planned: Collection[str],
    restartable: Collection[str],
) -> None:
    """Update the ``outdated`` proxies that are ``planned``. A later run finds the others."""
    if outdated:
        cluster = operation.run.cluster
        mark_stale(cluster.kube, _list_standalone_nodes(cluster).intersection(outdated))
        names = frozenset(outdated).intersection(planned)
        update_proxies(operation, ProxyScope(names, restartable=frozenset(restartable)))


def _list_standalone_nodes(cluster: ClusterContext) -> set[str]:
    return set(map(get_name, standalone_proxies.select_nodes(cluster, cluster.kube.nodes())))

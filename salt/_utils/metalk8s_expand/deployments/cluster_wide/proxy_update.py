"""Plan and perform the update of the API proxies, across all deployments.

An API proxy is the local load balancer through which a node reaches the Kubernetes API. It has a
fixed list of API servers.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from itertools import chain

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import is_maintained, mark_stale
from metalk8s_expand.deployments.interface.deployment import ProxyScope
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s.proxies import Proxies
from metalk8s_expand.deployments.resolver import DEPLOYMENTS
from metalk8s_expand.deployments.standalone import proxies as standalone_proxies
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name
from metalk8s_expand.platform.messages import to_notice
from metalk8s_expand.runs.operation import Operation

__all__ = ["Proxies", "inspect_proxies"]

# MetalK8s comes last, because its restarts may cut this process off from the API.
_UPDATE_ORDER = tuple(reversed(DEPLOYMENTS))


def inspect_proxies(cluster: ClusterContext) -> Proxies:
    """Read the proxies that can be outdated without having the stale label."""
    return metalk8s_proxies.inspect(cluster)


def find_pending(cluster: ClusterContext, only: Container[str] | None = None) -> list[str]:
    """Return the nodes whose proxy needs an update now. Those outside ``only`` may be missed."""
    found = (each.find_pending_proxies(cluster, only) for each in _UPDATE_ORDER)
    return sorted(chain.from_iterable(found))


def find_restarts(
    cluster: ClusterContext,
    names: Collection[str],
    new_versions: Mapping[str, str],
    removed: str = "",
    silent: Collection[str] = (),
) -> dict[str, str]:
    """Return those of these nodes whose proxy an update would restart, with the reasons.

    ``new_versions`` has the version of each node that is about to be deployed. The node
    ``removed`` leaves before that. The ``silent`` minions are not asked.
    """
    if not names:
        return {}
    return metalk8s_proxies.find_obstacles(cluster, names, new_versions, removed, silent)


def may_restart_in_deployment(cluster: ClusterContext, version: str) -> bool:
    """Return whether deploying a node again may restart its own proxy.

    MetalK8s's Pod has a digest of the configuration, which a reload does not update.
    """
    return detection.is_metalk8s(cluster, version)


def list_proxies(nodes: Iterable[NodeObject]) -> list[str]:
    """Return the nodes whose proxy is affected when an API server is added or removed."""
    return [get_name(node_obj) for node_obj in nodes if is_maintained(node_obj)]


def update_proxies(operation: Operation, scope: ProxyScope) -> None:
    if not scope.planned:
        return
    run = operation.run
    # An update before an API server stops may fail, because the end of the run repeats it.
    handle_errors = operation.attempt if scope.stopping else operation.require
    with handle_errors("the update of the API proxies"):
        run.ensure_can_continue("updating the API proxies")
        with run.keep_alive():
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
    names: set[str] = set()
    if masters := [name for name in leaving if roles.MASTER in leaving[name]]:
        names.update(list_proxies(cluster.kube.nodes()))
        if all(_is_declared_master(settings, name) for name in masters):
            # Standalone proxies list every declared master, whether it exists or not.
            names -= _list_standalone_nodes(cluster)
    # Without its Node, only the proxies can tell whether a node was a master.
    possible_masters = [
        name
        for name, known_roles in {**leaving, **gone}.items()
        if name not in masters and (set(known_roles) <= {roles.ETCD} or roles.MASTER in known_roles)
    ]
    if possible_masters:
        names.update(find_pending(cluster))
    if undeclared := [name for name in possible_masters if not _is_declared_master(settings, name)]:
        names.update(standalone_proxies.find_proxies_listing(cluster, undeclared))
    return names.difference(leaving, gone)


def update_after_removal(
    operation: Operation,
    outdated: Collection[str],
    planned: Collection[str],
    restartable: Collection[str],
) -> None:
    """Update the ``outdated`` proxies that are ``planned``. A later run finds the others."""
    if not outdated:
        return
    cluster = operation.run.cluster
    mark_stale(cluster.kube, _list_standalone_nodes(cluster).intersection(outdated))
    names = frozenset(outdated).intersection(planned)
    update_proxies(operation, ProxyScope(names, restartable=frozenset(restartable)))


def note_declared_masters(operation: Operation, removed: Collection[str]) -> None:
    """Add a note if standalone proxies keep listing some of the removed nodes."""
    masters = [name for name in removed if _is_declared_master(operation.settings, name)]
    if masters and _list_standalone_nodes(operation.run.cluster):
        note = (
            f"the API proxies list {format_first_names(masters)} as long as the declaration does;"
            " they skip a server that does not respond"
        )
        operation.notes.append(to_notice(note))


def _is_declared_master(settings: Settings, name: str) -> bool:
    return name in settings.nodes and roles.MASTER in settings.nodes[name].roles


def _list_standalone_nodes(cluster: ClusterContext) -> set[str]:
    nodes = standalone_proxies.select_standalone_nodes(cluster, cluster.kube.nodes())
    return {get_name(node_obj) for node_obj in nodes}

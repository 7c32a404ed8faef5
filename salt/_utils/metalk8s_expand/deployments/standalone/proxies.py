"""Reload the standalone API proxies.

A stale proxy still works: it uses the API servers that it knows, and skips any that were removed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import (
    STALE_PROXY_LABEL,
    VERSION_LABEL,
    is_self_registered,
)
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import (
    RESPONSE_TIMEOUT_S,
    Rollout,
    has_succeeded,
    mark_stale,
    rank_node,
    unmark_stale,
)
from metalk8s_expand.platform.kubernetes.objects import API_PORT, NodeObject, get_labels, get_name
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.salt import minions, saltenv

log = logging.getLogger(__name__)

# The execution function that returns the API servers of a minion's proxy, by node name.
LIST_SERVERS_FUNCTION = "metalk8s_expand_host.apiserver_proxy"


@dataclass(frozen=True)
class ProxyUpdate:
    # The nodes whose proxy was updated.
    updated: tuple[str, ...] = ()
    # The nodes whose proxy still has, or may have, an outdated list.
    stale: tuple[str, ...] = ()
    # The job returns of the stale nodes, by name. None if a minion did not respond.
    job_returns: Mapping[str, Any] = field(default_factory=dict, compare=False)


def update(
    cluster: ClusterContext,
    nodes: Sequence[NodeObject],
    unresponsive: Container[str] = (),
    before_batch: Callable[[], None] = lambda: None,
) -> ProxyUpdate:
    """Update the list of API servers in these Nodes' local proxies, in batches.

    Nodes that are not Ready or are listed in ``unresponsive`` are not contacted. They count as
    stale, as do Nodes whose update fails. Stale Nodes get a label so that a later command retries
    them, and updated Nodes lose that label. Terminating Nodes are skipped.

    Raises UnreachableError if the Salt master or the API is unavailable.
    """
    nodes = [node_obj for node_obj in nodes if not termination.is_terminating(node_obj)]
    client = cluster.minions(resends=False)
    names_by_saltenv: dict[str, list[str]] = {}
    stale: list[str] = []
    for node_obj in sorted(nodes, key=rank_node):
        name = get_name(node_obj)
        if name in unresponsive or health.find_ready_problems(node_obj):
            stale.append(name)
        else:
            version = get_labels(node_obj).get(VERSION_LABEL)
            env = saltenv.format_saltenv(version) if version else "base"
            names_by_saltenv.setdefault(env, []).append(name)

    updated: list[str] = []
    returns: dict[str, object] = dict.fromkeys(stale)
    for env, names in sorted(names_by_saltenv.items()):
        returns.update(_apply_state(client, names, env, before_batch))
        for name in names:
            (updated if has_succeeded(returns.get(name)) else stale).append(name)
    log.debug("API proxies: %s updated, %s stale", len(updated), len(stale))

    mark_stale(cluster.kube, stale)
    marked = [get_name(node_obj) for node_obj in nodes if STALE_PROXY_LABEL in get_labels(node_obj)]
    unmark_stale(cluster.kube, [name for name in marked if name in updated])
    stale_returns = {name: returns[name] for name in stale if name in returns}
    return ProxyUpdate(tuple(updated), tuple(stale), stale_returns)


def _apply_state(
    client: minions.Minions, names: Sequence[str], env: str, before_batch: Callable[[], None]
) -> dict[str, object]:
    """Return the job return of each node that had its turn, or None if it did not respond."""
    pillar = {"orchestrate": {"reload_proxy": True}}
    # ``__kwarg__`` marks keyword arguments for Salt. ``concurrent`` lets the job run even if the
    # minion is applying other states.
    keywords = {"__kwarg__": True, "saltenv": env, "concurrent": True, "pillar": pillar}
    arguments = [detection.APISERVER_PROXY, keywords]
    returns: dict[str, object] = {}
    rollout = Rollout()
    for batch in rollout.split(names):
        before_batch()
        responses = client.run_job(batch, "state.sls", arguments, RESPONSE_TIMEOUT_S)
        for name in batch:
            returns[name] = responses.get(name)
            if has_succeeded(returns[name]):
                rollout.successes += 1
            elif isinstance(returns[name], Mapping):
                rollout.failures += 1
    return returns


def select_standalone_nodes(
    cluster: ClusterContext, nodes: Iterable[NodeObject]
) -> list[NodeObject]:
    """Return the Nodes whose version label does not select a MetalK8s saltenv."""
    return [
        node_obj
        for node_obj in detection.fill_in_versions(cluster, nodes)
        if not detection.is_metalk8s(cluster, get_labels(node_obj).get(VERSION_LABEL, ""))
    ]


def add_api_server_to_proxies(cluster: ClusterContext, new_node: NodeSpec) -> ProxyUpdate:
    """Add a new API server to the local API proxies of all other deployed Nodes.

    A proxy lists every API server in the pillar, even one that is not deployed yet, so many proxies
    need no update. The minions are therefore first queried for their current lists, which is much
    faster than a state run. Raises UnreachableError if the Salt master or the API is unavailable.
    """
    to_update = {
        get_name(node_obj): node_obj
        for node_obj in detection.fill_in_versions(cluster, cluster.kube.nodes())
        if get_name(node_obj) != new_node.name and health.is_deployed(node_obj)
    }
    # Nodes with the stale label are always updated: after a failed reload, the configuration file
    # lists the server, but the running proxy does not use it.
    queried = [
        name
        for name, node_obj in to_update.items()
        if STALE_PROXY_LABEL not in get_labels(node_obj)
        and not health.find_ready_problems(node_obj)
    ]
    client = cluster.minions()
    servers_by_node = client.run_job(queried, LIST_SERVERS_FUNCTION, [], RESPONSE_TIMEOUT_S)
    endpoint = join_host_port(new_node.address, API_PORT)
    for name, servers in servers_by_node.items():
        if isinstance(servers, Mapping) and servers.get(new_node.name) == endpoint:
            del to_update[name]
    unresponsive = set(queried).difference(servers_by_node)
    return update(cluster, list(to_update.values()), unresponsive)


def list_stale(cluster: ClusterContext) -> list[NodeObject]:
    """Return the standalone Nodes whose proxy needs an update, unless they are terminating."""
    marked = select_standalone_nodes(cluster, cluster.kube.nodes(STALE_PROXY_LABEL))
    self_registered = _find_stale_self_registered(cluster)
    stale = {get_name(node_obj): node_obj for node_obj in marked + self_registered}
    return [node_obj for node_obj in stale.values() if not termination.is_terminating(node_obj)]


def _find_stale_self_registered(cluster: ClusterContext) -> list[NodeObject]:
    """Return the self-registered Nodes whose proxy lacks a master.

    While its Node was deleted, a proxy could be neither updated nor labeled.
    """
    unlabeled = filter(is_self_registered, cluster.kube.nodes(f"!{VERSION_LABEL}"))
    nodes = select_standalone_nodes(cluster, unlabeled)
    servers_by_node = _read_servers(cluster, nodes)
    if not servers_by_node:
        return []
    endpoints = {
        join_host_port(get_internal_ip(node_obj), API_PORT)
        for node_obj in cluster.kube.nodes(roles.format_label_key(roles.MASTER))
        if not health.find_ready_problems(node_obj) and not termination.is_terminating(node_obj)
    }
    outdated = {
        name
        for name, servers in servers_by_node.items()
        if any(endpoint not in servers.values() for endpoint in endpoints)
    }
    return [node_obj for node_obj in nodes if get_name(node_obj) in outdated]


def select_reachable(cluster: ClusterContext, nodes: Iterable[NodeObject]) -> list[str]:
    """Return the names of the Nodes that are Ready and whose minion responds."""
    ready = health.list_ready_names(nodes)
    returns = cluster.minions().run_job(ready, minions.PING, []) if ready else {}
    return [name for name in ready if name in returns]


def find_proxies_listing(cluster: ClusterContext, masters: Collection[str]) -> list[str]:
    """Return the reachable standalone nodes whose proxy lists one of these masters."""
    nodes = select_standalone_nodes(cluster, cluster.kube.nodes())
    return [
        name
        for name, servers in _read_servers(cluster, nodes).items()
        if not servers.keys().isdisjoint(masters)
    ]


def _read_servers(
    cluster: ClusterContext, nodes: Iterable[NodeObject]
) -> dict[str, Mapping[str, object]]:
    """Return what the proxy of each reachable node lists: the endpoints by master."""
    ready = health.list_ready_names(nodes)
    if not ready:
        return {}
    returns = cluster.minions().run_job(ready, LIST_SERVERS_FUNCTION, [], RESPONSE_TIMEOUT_S)
    return {name: servers for name, servers in returns.items() if isinstance(servers, Mapping)}

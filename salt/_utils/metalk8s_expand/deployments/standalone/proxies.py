"""Reload the standalone API proxies.

A stale proxy still works: it uses the API servers that it knows, and skips any that were removed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.manifest import (
    STALE_PROXY_LABEL,
    VERSION_LABEL,
    is_self_registered,
)
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.cluster_wide.stale_proxies import RESPONSE_TIMEOUT_S, has_succeeded
from metalk8s_expand.platform.kubernetes.objects import API_PORT, NodeObject, get_labels, get_name
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.salt import minions, saltenv

# The execution function that returns the endpoints of a minion's proxy, by the name of each master.
LIST_SERVERS_FUNCTION = "metalk8s_expand_host.apiserver_proxy"


@dataclass(frozen=True)
class ProxyUpdate:
    updated: tuple[str, ...] = ()
    # The nodes whose proxy still has, or may have, an outdated list.
    stale: tuple[str, ...] = ()
    # The job returns of the stale nodes, by name. None if a minion did not respond.
    job_returns: Mapping[str, object] = field(default_factory=dict, compare=False)


def update(
    cluster: ClusterContext,
    nodes: Sequence[NodeObject],
    unresponsive: Container[str] = (),
    before_batch: Callable[[], None] = lambda: None,
) -> ProxyUpdate:
    """Update the proxies of these Nodes, and leave the stale label on those that remain.

    A node that is not Ready or is ``unresponsive`` is not contacted.
    """
    nodes = sorted((obj for obj in nodes if not is_terminating(obj)), key=stale_proxies.rank_node)
    returns: dict[str, object] = {}
    names_by_saltenv = defaultdict(list)
    for node_obj in nodes:
        name, version = get_name(node_obj), get_labels(node_obj).get(VERSION_LABEL)
        if name in unresponsive or not health.is_ready(node_obj):
            returns[name] = None
        else:
            names_by_saltenv[saltenv.format_saltenv(version) if version else "base"].append(name)

    def apply_state(env: str, batch: Sequence[str]) -> list[bool]:
        before_batch()
        pillar = {"orchestrate": {"reload_proxy": True}}
        # ``concurrent`` lets the job run even if the minion is applying other states.
        keywords = {"__kwarg__": True, "saltenv": env, "concurrent": True, "pillar": pillar}
        responses = cluster.minions(resends=False).run_job(
            batch, "state.sls", [detection.APISERVER_PROXY, keywords], RESPONSE_TIMEOUT_S
        )
        returns.update({name: responses.get(name) for name in batch})
        return [has_succeeded(each) for each in responses.values() if isinstance(each, Mapping)]

    for env, names in sorted(names_by_saltenv.items()):
        stale_proxies.roll_out(names, partial(apply_state, env))

    failures = {name: each for name, each in returns.items() if not has_succeeded(each)}
    updated = tuple(name for name in returns if name not in failures)
    stale = sorted(set(map(get_name, nodes)).difference(updated))
    marked = {get_name(node_obj) for node_obj in nodes if stale_proxies.is_marked(node_obj)}
    stale_proxies.mark_stale(cluster.kube, stale)
    stale_proxies.unmark_stale(cluster.kube, [name for name in updated if name in marked])
    return ProxyUpdate(updated, tuple(stale), failures)


def add_api_server_to_proxies(cluster: ClusterContext, new_node: NodeSpec) -> ProxyUpdate:
    """Add a new API server to the proxies of all other deployed Nodes.

    A proxy lists every declared master, even before its deployment, so many need no update. Asking
    for the list is much faster than a state run.
    """
    nodes = {
        get_name(node_obj): node_obj
        for node_obj in detection.fill_in_versions(cluster, cluster.kube.nodes())
        if get_name(node_obj) != new_node.name and health.is_deployed(node_obj)
    }
    # After a failed reload, the file lists the server, but the running proxy does not use it.
    unmarked = {name: obj for name, obj in nodes.items() if not stale_proxies.is_marked(obj)}
    responses = _read_servers(cluster, unmarked.values())
    endpoint = join_host_port(new_node.address, API_PORT)
    outdated = [
        node_obj
        for name, node_obj in nodes.items()
        if (responses.get(name) or {}).get(new_node.name) != endpoint
    ]
    return update(cluster, outdated, unresponsive=unmarked.keys() - responses.keys())


def list_stale(cluster: ClusterContext) -> list[NodeObject]:
    """Return the standalone Nodes whose proxy needs an update, unless they are terminating."""
    kube = cluster.kube
    stale = {get_name(obj): obj for obj in select_nodes(cluster, kube.nodes(STALE_PROXY_LABEL))}
    # While its Node was deleted, a proxy could be neither updated nor labeled.
    returned = select_nodes(cluster, filter(is_self_registered, kube.nodes(f"!{VERSION_LABEL}")))
    if responses := _read_servers(cluster, returned):
        endpoints = [
            join_host_port(get_internal_ip(master), API_PORT)
            for master in kube.nodes(roles.format_label_key(roles.MASTER))
            if health.is_ready(master) and not is_terminating(master)
        ]
        for node_obj in returned:
            servers = responses.get(get_name(node_obj))
            if servers is not None and any(each not in servers.values() for each in endpoints):
                stale[get_name(node_obj)] = node_obj
    return [node_obj for node_obj in stale.values() if not is_terminating(node_obj)]


def find_proxies_listing(cluster: ClusterContext, masters: Collection[str]) -> list[str]:
    """Return the reachable standalone nodes whose proxy lists one of these masters."""
    responses = _read_servers(cluster, select_nodes(cluster, cluster.kube.nodes()))
    return [name for name, servers in responses.items() if set(servers or ()) & set(masters)]


def select_nodes(cluster: ClusterContext, nodes: Iterable[NodeObject]) -> list[NodeObject]:
    """Return the Nodes whose version label does not select a MetalK8s saltenv."""
    return [
        node_obj
        for node_obj in detection.fill_in_versions(cluster, nodes)
        if not detection.is_metalk8s(cluster, get_labels(node_obj).get(VERSION_LABEL, ""))
    ]


def select_reachable(cluster: ClusterContext, nodes: Iterable[NodeObject]) -> list[str]:
    """Return the names of the Nodes that are Ready and whose minion responds."""
    ready = health.list_ready_names(nodes)
    returns = cluster.minions().run_job(ready, minions.PING, []) if ready else {}
    return [name for name in ready if name in returns]


def _read_servers(
    cluster: ClusterContext, nodes: Iterable[NodeObject]
) -> dict[str, Mapping[str, object] | None]:
    """Return the list of each Ready node whose minion responds, or None for an error."""
    ready = health.list_ready_names(nodes)
    if not ready:
        return {}
    returns = cluster.minions().run_job(ready, LIST_SERVERS_FUNCTION, [], RESPONSE_TIMEOUT_S)
    return {name: each if isinstance(each, Mapping) else None for name, each in returns.items()}

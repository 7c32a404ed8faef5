"""Update this project's API proxies on other nodes, and remember the nodes whose proxy is behind.

This is best effort and takes one job, whatever the number of minions that are down. A proxy that
lacks a new API server uses the others, and it skips a deleted one. A Node that could not be updated
gets a label, so that the next run finds it with one request. ``metalk8s_proxies`` has MetalK8s's
proxies, which need a restart.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.clients.kubernetes.api import CONNECTIONS
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.readiness import API_PORT
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import minions, saltenv
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.nodes import health, termination
from metalk8s_expand.nodes.manifest import STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing import scalars
from metalk8s_expand.parsing.addresses import join_host_port

SERVERS = "metalk8s_expand_host.apiserver_proxy"
# Seconds to wait for the proxies: the state takes a few, and a minion that hangs has no answer.
RESPONSE_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class ProxyUpdate:
    """The names of the nodes whose proxy was updated, and of those that are behind.

    ``answers`` has what the minions of the nodes that are behind have returned, None for nothing.
    """

    updated: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()
    answers: Mapping[str, Any] = field(default_factory=dict, compare=False)


def update(
    cluster: ClusterContext, nodes: Sequence[NodeObject], silent: Container[str] = ()
) -> ProxyUpdate:
    """Update the proxies of these Nodes; one job per version.

    A Node that is not Ready or is ``silent`` is behind: its minion is not asked. Nodes whose proxy
    is behind are marked, the others are unmarked. Terminating Nodes are left alone. Raises
    UnreachableError without a Salt master or the API.
    """
    nodes = [node_obj for node_obj in nodes if not termination.is_terminating(node_obj)]
    master = minions.Minions(cluster.opts)
    ready: dict[str, list[str]] = {}
    updated: list[str] = []
    behind: list[str] = []
    answers: dict[str, Any] = {}
    for node_obj in nodes:
        if get_name(node_obj) in silent or health.find_ready_problems(node_obj):
            behind.append(get_name(node_obj))
        else:
            version = get_labels(node_obj).get(VERSION_LABEL, "")
            env = saltenv.format_saltenv(version) if version else "base"
            ready.setdefault(env, []).append(get_name(node_obj))
    for env, names in sorted(ready.items()):
        keywords = {"__kwarg__": True, "saltenv": env, "concurrent": True}
        returned = master.ask(
            names, "state.sls", [saltenv.APISERVER_PROXY, keywords], RESPONSE_TIMEOUT_S
        )
        for name in names:
            (updated if has_succeeded(returned.get(name)) else behind).append(name)
        answers.update(returned)
    mark_stale(cluster.kube, behind)
    marked = [get_name(node_obj) for node_obj in nodes if STALE_PROXY_LABEL in get_labels(node_obj)]
    mark_stale(cluster.kube, [name for name in marked if name in updated], behind=False)
    said = {name: answers.get(name) for name in behind}
    return ProxyUpdate(tuple(updated), tuple(behind), said)


def select_standalone_nodes(
    cluster: ClusterContext, nodes: Iterable[NodeObject]
) -> list[NodeObject]:
    """Return the Nodes that have this project's proxy."""
    return [
        item
        for item in nodes
        if not cluster.is_of_metalk8s(get_labels(item).get(VERSION_LABEL, ""))
    ]


def announce_api_server(cluster: ClusterContext, new: NodeSpec) -> ProxyUpdate:
    """Update the proxies of the other deployed Nodes that do not list this new API server.

    A proxy lists a declared server beforehand. So the minions are first asked for the servers of
    their proxies, which takes a fraction of a state run. Errors as of update().
    """
    others = {
        get_name(node_obj): node_obj
        for node_obj in cluster.kube.nodes()
        if get_name(node_obj) != new.name and health.is_deployed(node_obj)
    }
    # A marked Node may list the server in its file alone, after a reload that failed.
    asked = [
        name
        for name, node_obj in others.items()
        if STALE_PROXY_LABEL not in get_labels(node_obj)
        and not health.find_ready_problems(node_obj)
    ]
    answers = minions.Minions(cluster.opts).ask(asked, SERVERS, [], RESPONSE_TIMEOUT_S)
    endpoint = join_host_port(new.address, API_PORT)
    for name, servers in answers.items():
        if isinstance(servers, Mapping) and servers.get(new.name) == endpoint:
            del others[name]
    return update(cluster, list(others.values()), silent=set(asked).difference(answers))


def mark_stale(kube: Kube, names: Iterable[str], behind: bool = True) -> None:
    """Mark these Nodes, so that the next run updates their proxies, or remove the mark.

    A missing Node is no error.
    """
    patch = {"metadata": {"labels": {STALE_PROXY_LABEL: "true" if behind else None}}}

    def label(name: str) -> None:
        # The names may come from the return of a job.
        with suppress(scalars.InvalidValueError):
            kube.merge_patch_node(scalars.node_name(name), patch)

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(label, names))


def update_stale(cluster: ClusterContext, besides: Container[str] = ()) -> list[str]:
    """Update the marked proxies and return notes for the report; an error is a note.

    ``besides`` are names of Nodes that are not asked.
    """
    try:
        marked = [
            node for node in cluster.kube.nodes(STALE_PROXY_LABEL) if get_name(node) not in besides
        ]
        result = update(cluster, select_standalone_nodes(cluster, marked))
    except ExpandError as error:
        return [f"the API proxies that are behind were not updated: {error.message}"]
    notes = []
    if result.updated:
        notes.append(
            f"the API proxies of {format_first_names(result.updated)} list every API server again"
        )
    if result.behind:
        notes.append(describe_stale(result.behind))
    return notes


def describe_stale(names: Sequence[str]) -> str:
    """Return the note on nodes whose proxy is behind."""
    return (
        f"the API proxies of {format_first_names(names)} lack the current list of API"
        " servers: they use"
        " those that answer; the next expand updates the proxies whose minions answer"
    )


def has_succeeded(answer: Any) -> bool:
    """Return whether this is the answer of a minion whose states have all succeeded."""
    states = list(answer.values()) if isinstance(answer, Mapping) else []
    return bool(states) and all(
        isinstance(state, Mapping) and state.get("result") is True for state in states
    )

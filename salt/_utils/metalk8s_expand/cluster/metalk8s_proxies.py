"""Keep the lists of MetalK8s's API proxies up to date.

MetalK8s writes the list of a proxy only when it deploys the node. So the nodes that were there
before the second API server would lose the API with the first. Each run compares the lists with
the API servers that exist, and applies MetalK8s's own state where they differ.

The state restarts the proxy, and meanwhile the node has no API. Therefore the run restarts one
proxy after another, for a limited time. This is best effort: the next run compares again.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.readiness import API_PORT, find_api_problems
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.clients.salt import minions, orchestration_result, saltenv
from metalk8s_expand.clients.salt.minions import BATCH_SIZE, Minions
from metalk8s_expand.cluster import standalone_proxies
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.standalone_proxies import ProxyUpdate
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.manifest import IN_PROGRESS_ANNOTATION, STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.nodes.node_addresses import get_internal_ip
from metalk8s_expand.parsing.addresses import join_host_port

CONFIGURATION = "/var/lib/metalk8s/apiserver-proxy.conf"
# A function of Salt itself: the minions of a node may lack this project's modules.
READ = "file.grep"
_SERVER = re.compile(r"\bserver\s+([^\s;{]+:\d+)")

# MetalK8s's state gives the kubelet 10 s to restart the proxy, and the proxy 300 s to be healthy.
RESTART_S = 330.0
# The most seconds of one run for all restarts. One takes some 20 s, so this is enough for about
# forty nodes, however many the cluster has. The nodes that list the fewest existing API servers
# come first. All later nodes list a second API server already, and can wait for the next runs.
ALL_RESTARTS_S = 900.0
# After this number of failures the run restarts no further proxy: their cause would take the API
# from every node.
FAILURES = 2
# The most seconds of an update: the last restart may begin just before the end of all restarts.
LIMIT_S = ALL_RESTARTS_S + 3 * RESTART_S

Nodes = Mapping[str, NodeObject]
MayRestart = Callable[[str], bool]


def update_stale(
    cluster: ClusterContext, clock: Clock, may_restart: MayRestart, failed: Collection[str] = ()
) -> list[str]:
    """Update the proxies that are behind, and return notes for the report; an error is a note."""
    try:
        result = update(cluster, clock, may_restart, failed)
    except ExpandError as error:
        return [f"MetalK8s's API proxies may lack the list of API servers: {error.as_problem}"]
    notes = []
    if result.updated:
        names = format_first_names(result.updated)
        notes.append(f"the API proxies of {names} have the current list of API servers now")
    if result.behind:
        notes.append(standalone_proxies.describe_stale(result.behind))
    failures = list(orchestration_result.find_minion_failures(result.answers))
    if failures:
        shown = "; ".join(orchestration_result.truncate_failures(failures))
        notes.append(f"{saltenv.METALK8S_PROXY} failed {shown}")
    return notes


def update(
    cluster: ClusterContext, clock: Clock, may_restart: MayRestart, failed: Collection[str] = ()
) -> ProxyUpdate:
    """Restart the proxies whose list differs from the API servers that exist.

    ``may_restart`` is called with the name of each node before. If it returns False, the other
    nodes stay behind; its errors end the update. A proxy may list an API server that does not
    serve, or that of a ``failed`` node, but is not restarted to get it. Raises UnreachableError
    without a Salt master or the API.
    """
    nodes = _nodes(cluster)
    if not nodes:
        return ProxyUpdate()
    known, complete = _api_servers(nodes)
    servers = _serving_api_servers(cluster, nodes, failed)
    # MetalK8s still lists the API server of a terminating Node, but its own proxy is left alone.
    nodes = {name: item for name, item in nodes.items() if not termination.is_terminating(item)}

    def is_right(found: frozenset[str]) -> bool:
        return servers <= found and (found <= known or not complete)

    def rank(name: str) -> tuple[bool, int, int, str]:
        # The run reaches the API through the proxy of the master's node: others prove the state.
        place = 2 - _has(nodes[name], roles.MASTER) * 2 + _has(nodes[name], roles.BOOTSTRAP)
        return is_right(listed[name]), place, len(servers & listed[name]), name

    master = minions.Minions(cluster.opts)
    ready = [name for name, node_obj in nodes.items() if not health.find_ready_problems(node_obj)]
    listed = dict(_listed(master, ready))
    outdated = {name for name, found in listed.items() if not is_right(found)}
    marked = {name for name, node_obj in nodes.items() if STALE_PROXY_LABEL in get_labels(node_obj)}
    # A marked node may have the right file, and a proxy that did not restart.
    due = sorted(outdated | (marked & listed.keys()), key=rank)
    answers = _restarted(cluster, {name: nodes[name] for name in due}, clock, may_restart)
    done = [name for name, answer in answers.items() if standalone_proxies.has_succeeded(answer)]
    updated = [name for name, found in _listed(master, done) if is_right(found)]
    behind = [name for name in due if name not in updated]
    if outdated:
        # The API servers have changed, perhaps since the other nodes were reached.
        behind += [
            name
            for name, node_obj in nodes.items()
            if health.is_deployed(node_obj) and name not in listed
        ]
    # There may be thousands of nodes, so only those are changed whose mark is wrong.
    standalone_proxies.mark_stale(cluster.kube, set(behind) - marked)
    standalone_proxies.mark_stale(cluster.kube, marked.intersection(updated), behind=False)
    said = {name: answers[name] for name in behind if name in answers}
    return ProxyUpdate(tuple(updated), tuple(behind), said)


def _nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    """Return the Nodes that have MetalK8s's proxy, by name."""
    nodes = {}
    for env in cluster.files.saltenvs():
        version = env.removeprefix(saltenv.PREFIX)
        if cluster.is_of_metalk8s(version):
            for node_obj in cluster.kube.nodes(f"{VERSION_LABEL}={version}"):
                nodes[get_name(node_obj)] = node_obj
    return nodes


def _api_servers(nodes: Nodes) -> tuple[frozenset[str], bool]:
    """Return address and port of each API server, and whether these are all.

    MetalK8s may list a control-plane node whose kubelet has not reported its address yet.
    """
    masters = [node_obj for node_obj in nodes.values() if _has(node_obj, roles.MASTER)]
    addresses = [address for item in masters if (address := get_internal_ip(item))]
    servers = frozenset(join_host_port(address, API_PORT) for address in addresses)
    return servers, len(addresses) == len(masters)


def _serving_api_servers(
    cluster: ClusterContext, nodes: Nodes, failed: Collection[str]
) -> frozenset[str]:
    """Return address and port of each ready API server on a fully deployed node."""
    ready = set(health.list_ready_addresses({"items": cluster.kube.kubernetes_endpoints()}))
    usable = {
        name: node_obj
        for name, node_obj in nodes.items()
        if name not in failed
        and IN_PROGRESS_ANNOTATION not in (node_obj["metadata"].get("annotations") or {})
        and get_internal_ip(node_obj) in ready
    }
    servers, _ = _api_servers(usable)
    return servers


def _listed(master: Minions, names: Sequence[str]) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield each node whose minion answers, with the API servers that its proxy lists."""
    for start in range(0, len(names), BATCH_SIZE):
        chosen = names[start : start + BATCH_SIZE]
        lines = [CONFIGURATION, f":{API_PORT}"]
        answers = master.ask(chosen, READ, lines, standalone_proxies.RESPONSE_TIMEOUT_S)
        for name, found in answers.items():
            yield name, frozenset(_SERVER.findall(str(found)))


def _restarted(
    cluster: ClusterContext, nodes: Nodes, clock: Clock, may_restart: MayRestart
) -> dict[str, Any]:
    """Apply MetalK8s's state to one node after another; return the answers, None for nothing."""
    master = minions.Minions(cluster.opts)
    answers: dict[str, Any] = {}
    ends = clock.monotonic() + ALL_RESTARTS_S
    failures = 0
    for name, node_obj in nodes.items():
        own = _has(node_obj, roles.BOOTSTRAP)
        if own and failures:
            continue
        if failures == FAILURES or clock.monotonic() >= ends or not may_restart(name):
            break
        env = saltenv.format_saltenv(get_labels(node_obj)[VERSION_LABEL])
        sls = [saltenv.METALK8S_PROXY, {"__kwarg__": True, "saltenv": env}]
        answer = master.ask([name], "state.sls", sls, RESTART_S).get(name)
        answers[name] = answer
        # A text or a list is an error from before the first state, such as another state run.
        if answer is None or (
            isinstance(answer, Mapping) and not standalone_proxies.has_succeeded(answer)
        ):
            failures += 1
        if own:
            wait = Wait("the API behind the restarted proxy", RESTART_S, node=name)
            wait_until(wait, lambda: find_api_problems(cluster.kube), clock)
    return answers


def _has(node_obj: NodeObject, role: str) -> bool:
    return roles.format_label_key(role) in get_labels(node_obj)

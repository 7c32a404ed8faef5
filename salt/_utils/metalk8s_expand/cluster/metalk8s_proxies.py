"""Keep the list of API servers in each of MetalK8s's API proxies up to date.

Every node reaches the Kubernetes API through a local proxy, which has a fixed list of API servers.
MetalK8s writes that list only when it deploys the node. Nodes that were deployed before the second
API server would therefore lose API access when the first one fails. This module compares the lists
with the existing API servers, and applies MetalK8s's Salt state for the proxy where they differ.

That state restarts the proxy, which cuts the node off from the API for a moment. Proxies are
therefore restarted one at a time, within a time budget. This is best effort: the next run (such as
the next ``expand``) compares the lists again.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping, Sequence

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.metadata import get_annotations, get_labels, get_name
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

log = logging.getLogger(__name__)

CONFIG_PATH = "/var/lib/metalk8s/apiserver-proxy.conf"
# A built-in Salt function reads the file, because a minion may not have this project's modules.
READ_FUNCTION = "file.grep"
_SERVER_PATTERN = re.compile(r"\bserver\s+([^\s;{]+:\d+)")

# MetalK8s's state gives the kubelet 10 s to restart the proxy, and the proxy 300 s to be healthy.
RESTART_TIMEOUT_S = 330.0
# The time that one command may spend on restarts. Each takes about 20 s, so this covers about forty
# nodes regardless of the cluster's size. Nodes that list the fewest existing API servers go first.
# The remaining nodes already list a second API server, and can wait for a later command.
RESTART_BUDGET_S = 900.0
# Stop restarting proxies after this many failures. Their cause could cut every node off the API.
MAX_FAILURES = 2
# The longest that an update can take: the last restart may start just before the budget runs out.
UPDATE_TIMEOUT_S = RESTART_BUDGET_S + 3 * RESTART_TIMEOUT_S

NodesByName = Mapping[str, NodeObject]
# Called with a node's name before its proxy is restarted. Returns whether to go ahead.
MayRestart = Callable[[str], bool]


def update_stale(
    cluster: ClusterContext, clock: Clock, may_restart: MayRestart, failed: Collection[str] = ()
) -> list[str]:
    """Restart the API proxies whose list of API servers is outdated, and describe the outcome.

    An API proxy is the local load balancer through which a node reaches the API servers.
    ``may_restart`` is called with the node's name before each restart, and returns False to stop.
    ``failed`` names nodes whose deployment failed: no proxy is restarted just to add their API
    servers.

    Return messages for the command's report. Unlike ``update``, which does the work, this returns
    an ExpandError as a message instead of raising it.
    """
    try:
        result = update(cluster, clock, may_restart, failed)
    except ExpandError as error:
        return [f"cannot update MetalK8s's API proxies: {error.as_problem}"]
    notes = []
    if result.updated:
        names = format_first_names(result.updated)
        notes.append(f"updated the list of API servers in the API proxy on {names}")
    if result.stale:
        notes.append(standalone_proxies.describe_stale(result.stale))
    failures = list(orchestration_result.find_minion_failures(result.job_returns))
    if failures:
        summary = "; ".join(orchestration_result.truncate_failures(failures))
        notes.append(f"{saltenv.METALK8S_PROXY} failed {summary}")
    return notes


def update(
    cluster: ClusterContext, clock: Clock, may_restart: MayRestart, failed: Collection[str] = ()
) -> ProxyUpdate:
    """Reconfigure and restart the nodes' local API proxies whose list of API servers is outdated.

    ``may_restart`` is called with the node's name before each restart. If it returns False, the
    remaining proxies stay outdated. If it raises, the update is aborted. ``failed`` names the nodes
    whose deployment has failed. A proxy may list an API server that is on such a node or is not
    ready, but it is not restarted just to add one.

    Nodes whose proxy is still outdated afterward get a label, and updated Nodes lose it.

    Raises UnreachableError if the Salt master or the API is unavailable.
    """
    all_nodes = _list_metalk8s_nodes(cluster)
    if not all_nodes:
        return ProxyUpdate()
    existing_servers, all_known = _list_api_servers(all_nodes)
    ready_servers = _list_ready_api_servers(cluster, all_nodes, failed)
    # MetalK8s still lists the API server of a terminating Node, but its own proxy is left alone.
    nodes = {name: obj for name, obj in all_nodes.items() if not termination.is_terminating(obj)}

    def is_current(servers: frozenset[str]) -> bool:
        has_removed_server = all_known and not servers <= existing_servers
        return ready_servers <= servers and not has_removed_server

    client = minions.Minions(cluster.opts)
    ready = [name for name, node_obj in nodes.items() if not health.find_ready_problems(node_obj)]
    servers_by_node = _read_proxy_servers(client, ready)

    def restart_order(name: str) -> tuple[bool, int, int, str]:
        servers = servers_by_node[name]
        return is_current(servers), _rank_by_role(nodes[name]), len(ready_servers & servers), name

    outdated = {name for name, servers in servers_by_node.items() if not is_current(servers)}
    marked = {name for name, node_obj in nodes.items() if STALE_PROXY_LABEL in get_labels(node_obj)}
    # A Node with the stale label may have a current configuration file that its proxy has not
    # loaded.
    to_restart = sorted(outdated | (marked & servers_by_node.keys()), key=restart_order)
    log.debug("API proxies: %s of %s need a restart", len(to_restart), len(nodes))
    returns = _restart_proxies(
        cluster, {name: nodes[name] for name in to_restart}, clock, may_restart
    )

    restarted = [name for name in returns if standalone_proxies.has_succeeded(returns[name])]
    servers_after = _read_proxy_servers(client, restarted)
    updated = [name for name, servers in servers_after.items() if is_current(servers)]
    stale = [name for name in to_restart if name not in updated]
    if outdated:
        # The API servers have changed, so proxies that could not be read may be outdated too.
        for name, node_obj in nodes.items():
            if health.is_deployed(node_obj) and name not in servers_by_node:
                stale.append(name)
    # There may be thousands of nodes, so patch only those whose label is wrong.
    standalone_proxies.mark_stale(cluster.kube, set(stale) - marked)
    standalone_proxies.unmark_stale(cluster.kube, marked.intersection(updated))
    stale_returns = {name: returns[name] for name in stale if name in returns}
    return ProxyUpdate(tuple(updated), tuple(stale), stale_returns)


def _list_metalk8s_nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    """Return the Nodes that MetalK8s deploys, and that therefore run its API proxy, by name."""
    nodes = {}
    for env in cluster.files.saltenvs():
        version = env.removeprefix(saltenv.PREFIX)
        if cluster.uses_metalk8s(version):
            for node_obj in cluster.kube.nodes(f"{VERSION_LABEL}={version}"):
                nodes[get_name(node_obj)] = node_obj
    return nodes


def _list_api_servers(nodes: NodesByName) -> tuple[frozenset[str], bool]:
    """Return the host:port of each API server, and whether all of their addresses are known.

    MetalK8s may list a control-plane node whose kubelet has not reported its address yet.
    """
    addresses = [get_internal_ip(obj) for obj in nodes.values() if _has_role(obj, roles.MASTER)]
    servers = frozenset(join_host_port(address, API_PORT) for address in addresses if address)
    return servers, all(addresses)


def _list_ready_api_servers(
    cluster: ClusterContext, nodes: NodesByName, failed: Collection[str]
) -> frozenset[str]:
    """Return the host:port of each ready API server on a fully deployed node."""
    endpoint_slices = cluster.kube.kubernetes_endpoints()
    ready_addresses = set(health.list_ready_addresses({"items": endpoint_slices}))
    usable = {
        name: node_obj
        for name, node_obj in nodes.items()
        if name not in failed
        and IN_PROGRESS_ANNOTATION not in get_annotations(node_obj)
        and get_internal_ip(node_obj) in ready_addresses
    }
    servers, _ = _list_api_servers(usable)
    return servers


def _read_proxy_servers(client: Minions, names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Return the API servers in the proxy configuration of each node whose minion responds."""
    servers_by_node = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        arguments = [CONFIG_PATH, f":{API_PORT}"]
        returns = client.run_job(
            batch, READ_FUNCTION, arguments, standalone_proxies.RESPONSE_TIMEOUT_S
        )
        for name, grep_output in returns.items():
            servers_by_node[name] = frozenset(_SERVER_PATTERN.findall(str(grep_output)))
    return servers_by_node


def _rank_by_role(node_obj: NodeObject) -> int:
    """Return a sort key that orders the restarts of API proxies by the node's role, lowest first.

    Nodes with an API server come before all other nodes. Within its group, the bootstrap node comes
    last: this process reaches the API through that node's proxy, so the restart is tried out on
    other nodes first.
    """
    rank = 0 if _has_role(node_obj, roles.MASTER) else 2
    if _has_role(node_obj, roles.BOOTSTRAP):
        rank += 1
    return rank


def _restart_proxies(
    cluster: ClusterContext, nodes: NodesByName, clock: Clock, may_restart: MayRestart
) -> dict[str, object]:
    """Reconfigure and restart the API proxies of these nodes, one at a time, with MetalK8s's state.

    Stop when the time budget is used up, after ``MAX_FAILURES`` failures, or when ``may_restart``
    returns False. The bootstrap node is skipped after any failure. Return the job return of each
    attempted node by name, with None for a minion that did not respond.
    """
    client = minions.Minions(cluster.opts)
    returns: dict[str, object] = {}
    deadline = clock.monotonic() + RESTART_BUDGET_S
    failures = 0
    for name, node_obj in nodes.items():
        is_bootstrap = _has_role(node_obj, roles.BOOTSTRAP)
        if is_bootstrap and failures:
            continue
        if failures == MAX_FAILURES or clock.monotonic() >= deadline or not may_restart(name):
            log.debug("API proxies: stopping before %s, after %s failures", name, failures)
            break
        log.debug("API proxies: restarting the proxy of %s", name)
        env = saltenv.format_saltenv(get_labels(node_obj)[VERSION_LABEL])
        arguments = [saltenv.METALK8S_PROXY, {"__kwarg__": True, "saltenv": env}]
        returns[name] = client.run_job([name], "state.sls", arguments, RESTART_TIMEOUT_S).get(name)
        if _may_have_broken_proxy(returns[name]):
            failures += 1
        if is_bootstrap:
            wait = Wait(
                "the API behind the restarted proxy",
                RESTART_TIMEOUT_S,
                node=name,
                code="api-proxy-not-ready",
            )
            wait_until(wait, lambda: find_api_problems(cluster.kube), clock)
    return returns


def _may_have_broken_proxy(job_return: object) -> bool:
    """Return whether a job that restarts a node's API proxy may have left that proxy broken.

    That is the case if a state failed or the minion did not respond (``job_return`` is None). A
    string or a list is an error from before the first state ran, such as a concurrent state run, so
    the proxy is untouched.
    """
    if job_return is None:
        return True
    return isinstance(job_return, Mapping) and not standalone_proxies.has_succeeded(job_return)


def _has_role(node_obj: NodeObject, role: str) -> bool:
    return roles.format_label_key(role) in get_labels(node_obj)

"""Inspect and restart MetalK8s's API proxies.

MetalK8s lists the API servers only when it deploys a node. Nodes that were deployed before the
second API server would therefore lose API access when the first one fails. This module compares the
lists with the existing API servers, and applies MetalK8s's state for the proxy where they differ.

That state restarts the proxy, which cuts the node off from the API for a moment.
``proxy_restart`` decides which proxies to restart, and when to stop.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, termination
from metalk8s_expand.cluster.nodes.manifest import (
    STALE_PROXY_LABEL,
    VERSION_LABEL,
)
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import RESPONSE_TIMEOUT_S
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.hints import Command, Hint, build_command
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_annotations, get_labels, get_name
from metalk8s_expand.platform.kubernetes.readiness import API_PORT, find_api_problems
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, Minions

CONFIG_PATH = "/var/lib/metalk8s/apiserver-proxy.conf"
# A built-in Salt function reads the file, because a minion may not have this project's modules.
READ_FUNCTION = "file.grep"
_SERVER_PATTERN = re.compile(r"\bserver\s+([^\s;{]+:\d+)")

# MetalK8s's state gives the kubelet 10 s to restart the proxy, and the proxy 300 s to be healthy.
RESTART_TIMEOUT_S = 330.0
# Set from just before a restart until the node has recovered. It tells a node that the restart took
# down from one that was down anyway. Its value lists the Pods that were not Ready before.
RESTART_ANNOTATION = "metalk8s-expand.scality.com/api-proxy-restarting"

NodesByName = Mapping[str, NodeObject]


@dataclass(frozen=True)
class Proxies:
    """The state of MetalK8s's API proxies. API servers are given as host:port."""

    # The deployed Nodes that are not terminating.
    nodes: NodesByName = field(default_factory=dict)
    # The API servers in each proxy whose configuration could be read.
    servers_by_node: Mapping[str, frozenset[str]] = field(default_factory=dict)
    ready_servers: frozenset[str] = frozenset()
    # None if the address of a master is not known yet.
    existing_servers: frozenset[str] | None = None
    # Whether no minion responded, which points to the Salt master and not to single nodes.
    is_salt_down: bool = False

    def is_current(self, servers: frozenset[str]) -> bool:
        """Return whether these are all the ready API servers, and none that was removed."""
        only_existing = self.existing_servers is None or servers <= self.existing_servers
        return bool(servers) and self.ready_servers <= servers and only_existing

    @property
    def outdated(self) -> set[str]:
        """The nodes whose proxy is known to have the wrong API servers."""
        listed = self.servers_by_node
        return {name for name in listed if not self.is_current(listed[name])}

    @property
    def marked(self) -> set[str]:
        """The nodes with the stale label, whose proxy may not have loaded its configuration."""
        return {name for name, obj in self.nodes.items() if STALE_PROXY_LABEL in get_labels(obj)}

    @property
    def broken(self) -> list[str]:
        """The nodes that are not Ready, and have not recovered from a restart of their proxy."""
        return [
            name
            for name, node_obj in self.nodes.items()
            if is_restarting(node_obj) and health.find_ready_problems(node_obj)
        ]

    @property
    def pending(self) -> list[str]:
        """The nodes to update, in order. Those that are down for another reason are left out."""
        marked = self.marked if self.is_salt_down else self.marked & self.servers_by_node.keys()
        return sorted({*self.outdated, *marked, *self.broken}, key=self._rank)

    def find_redundancy_problems(self, names: Collection[str]) -> list[Problem]:
        """Report each of these nodes that depends on one API server although more are ready."""
        problems = []
        for name in sorted(self.servers_by_node.keys() & set(names)):
            usable = self.servers_by_node[name] & self.ready_servers
            if len(usable) < min(2, len(self.ready_servers)):
                message = Hint(
                    f"its API proxy lists {len(usable)} of {len(self.ready_servers)} API servers,"
                    f" which is a single point of failure; update it: ",
                    build_command("expand"),
                )
                problems.append(label_with_node("api-proxy-not-redundant", name, message))
        return problems

    def _rank(self, name: str) -> tuple[bool, bool, int, int, str]:
        # Earlier failures go first, so that a lasting fault does not reach new nodes in every run.
        node_obj = self.nodes[name]
        servers = self.servers_by_node.get(name, frozenset())
        usable = len(self.ready_servers & servers)
        is_untouched = not is_restarting(node_obj)
        return is_untouched, self.is_current(servers), _rank_by_role(node_obj), usable, name


def inspect(cluster: ClusterContext, failed: Collection[str] = ()) -> Proxies:
    """Read the proxies' configurations, and compare them with the API servers.

    ``failed`` names the nodes whose deployment has failed. A proxy may list an API server that is
    on such a node or is not ready, but does not need to.

    Raises UnreachableError if the Salt master or the API is unavailable.
    """
    all_nodes = _list_metalk8s_nodes(cluster)
    existing_servers, all_known = _list_api_servers(all_nodes)
    if not existing_servers:
        return Proxies()
    # MetalK8s still lists the API server of a terminating Node, but its own proxy is left alone.
    nodes = {
        name: node_obj
        for name, node_obj in all_nodes.items()
        if health.is_deployed(node_obj) and not termination.is_terminating(node_obj)
    }
    ready = [name for name, node_obj in nodes.items() if not health.find_ready_problems(node_obj)]
    responses = read_servers(cluster.minions(), ready)
    return Proxies(
        nodes,
        # A response without any server is an error message, which does not justify a restart.
        {name: servers for name, servers in responses.items() if servers},
        _list_ready_api_servers(cluster, all_nodes, failed),
        existing_servers if all_known else None,
        is_salt_down=not responses,
    )


def _list_metalk8s_nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    """Return the Nodes that MetalK8s deploys, and that therefore run its API proxy, by name."""
    nodes = {}
    for env in cluster.files.saltenvs():
        version = env.removeprefix(saltenv.PREFIX)
        if detection.is_metalk8s(cluster, version):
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
        and releases.IN_PROGRESS_ANNOTATION not in get_annotations(node_obj)
        and get_internal_ip(node_obj) in ready_addresses
    }
    servers, _ = _list_api_servers(usable)
    return servers


def read_servers(client: Minions, names: Sequence[str]) -> dict[str, frozenset[str]]:
    """Return the API servers in the proxy configuration of each node whose minion responds."""
    servers_by_node = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        arguments = [CONFIG_PATH, f":{API_PORT}"]
        returns = client.run_job(batch, READ_FUNCTION, arguments, RESPONSE_TIMEOUT_S)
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


def restart(cluster: ClusterContext, node_obj: NodeObject, clock: Clock) -> object:
    """Apply the proxy's state on a node. Return the job return, or None if there is no response.

    Call ``mark_restarting`` first. Raises DeadlineError if this process
    reaches the API through that proxy, and the API does not return.
    """
    name = get_name(node_obj)
    sls = _resolve_sls(cluster, node_obj)
    arguments = [sls, {"__kwarg__": True, "saltenv": _get_saltenv(node_obj)}]
    # A busy minion can miss Salt's query for the running job, although the state goes on.
    returns = cluster.minions().run_job(
        [name], "state.sls", arguments, RESTART_TIMEOUT_S, waits_if_silent=True
    )
    job_return = returns.get(name)
    if is_bootstrap(node_obj):
        wait = Wait(
            "the API behind the restarted proxy",
            RESTART_TIMEOUT_S,
            node=name,
            code="api-proxy-not-ready",
            hint=build_repair_hint(cluster, node_obj),
        )
        wait_until(wait, lambda: find_api_problems(cluster.kube), clock)
    if was_rejected(job_return) and not is_restarting(node_obj):
        unmark_restarting(cluster.kube, name)
    return job_return


def was_rejected(job_return: object) -> bool:
    """Return whether a job failed before its first state, as during a concurrent state run."""
    return job_return is not None and not isinstance(job_return, Mapping)


def build_repair_hint(cluster: ClusterContext, node_obj: NodeObject) -> Hint:
    """Return the hint for a node that the restart of its proxy has cut off."""
    sls = _resolve_sls(cluster, node_obj)
    return Hint(
        "fix the cause, and apply the proxy's state again: ",
        Command(f"salt {get_name(node_obj)} state.sls {sls} saltenv={_get_saltenv(node_obj)}"),
    )


def is_restarting(node_obj: NodeObject) -> bool:
    return RESTART_ANNOTATION in get_annotations(node_obj)


def is_bootstrap(node_obj: NodeObject) -> bool:
    return _has_role(node_obj, roles.BOOTSTRAP)


def get_unready_before_restart(node_obj: NodeObject) -> list[str]:
    """Return the Pods that ``mark_restarting`` has recorded."""
    return [pod for pod in get_annotations(node_obj)[RESTART_ANNOTATION].split(",") if pod]


def mark_restarting(kube: Kube, name: str, unready_pods: Collection[str]) -> None:
    _annotate(kube, name, ",".join(unready_pods))


def unmark_restarting(kube: Kube, name: str) -> None:
    _annotate(kube, name, None)


def _annotate(kube: Kube, name: str, value: str | None) -> None:
    kube.merge_patch_node(name, {"metadata": {"annotations": {RESTART_ANNOTATION: value}}})


def _resolve_sls(cluster: ClusterContext, node_obj: NodeObject) -> str:
    return releases.API_PROXY.resolve(cluster.files.has_sls, get_labels(node_obj)[VERSION_LABEL])


def _get_saltenv(node_obj: NodeObject) -> str:
    return saltenv.format_saltenv(get_labels(node_obj)[VERSION_LABEL])


def _has_role(node_obj: NodeObject, role: str) -> bool:
    return roles.format_label_key(role) in get_labels(node_obj)

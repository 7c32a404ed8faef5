"""Compare the lists of MetalK8s's API proxies with the API servers that exist.

MetalK8s lists the API servers only when it deploys a node. Nodes that were deployed before the
second API server would therefore lose API access when the first one fails. ``proxy_reload`` updates
the lists that differ. They are rendered from
https://github.com/scality/metalk8s/blob/128.0.1/salt/metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.conf.j2
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION, VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import (
    RESPONSE_TIMEOUT_S,
    is_maintained,
    is_marked,
)
from metalk8s_expand.platform.kubernetes.objects import (
    API_PORT,
    NodeObject,
    get_annotations,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.messages import Hint, Notice, build_command, label_with_node
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.parsing.schema import Schema, find_schema_error
from metalk8s_expand.platform.remote import nginx_proxy
from metalk8s_expand.platform.salt import saltenv
from metalk8s_expand.platform.salt.minions import BATCH_SIZE, PING, Minions

TEMPLATE = "metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.conf.j2"
READ_FUNCTION = "metalk8s_expand_host.nginx_proxy"
READ_SCHEMA: Schema = {
    "servers": [str],
    "servers_on_disk": [str],
    "obstacle": str,
    "stale_container": str,
}
NO_MODULE = "its minion lacks this extension's module, although a sync may fix that"
# Set from just before a restart until the node has recovered. It tells a node that the restart took
# down from one that was down anyway. Its value lists the Pods that were not Ready before.
RESTART_ANNOTATION = "metalk8s-expand.scality.com/api-proxy-restarting"


@dataclass(frozen=True)
class ProxyState:
    """What a minion reports about its proxy."""

    # The API servers in the file that the container has.
    servers: frozenset[str] = frozenset()
    # Those in the host's file, which the next container will have.
    servers_on_disk: frozenset[str] = frozenset()
    # Why a reload cannot work, if there is a reason.
    obstacle: str = ""
    # The ID of the container, if the host's file has been replaced since it started.
    stale_container: str = ""


@dataclass(frozen=True)
class Proxies:
    """The state of MetalK8s's API proxies. API servers are given as host:port."""

    # The deployed Nodes that are not terminating.
    nodes: Mapping[str, NodeObject] = field(default_factory=dict)
    # Each proxy whose configuration could be read.
    states: Mapping[str, ProxyState] = field(default_factory=dict)
    ready_servers: frozenset[str] = frozenset()
    # These include masters that are not deployed yet, which MetalK8s's own state may list.
    existing_servers: frozenset[str] = frozenset()
    # Whether minions were asked and none responded, which points to the Salt master.
    is_salt_down: bool = False
    # The names of the deployed masters.
    masters: Sequence[str] = ()

    def is_current(self, state: ProxyState) -> bool:
        """Return whether a proxy has all the ready API servers, and none that was removed."""
        return all(
            servers and self.ready_servers <= servers <= self.existing_servers
            for servers in (state.servers, state.servers_on_disk)
        )

    @property
    def outdated(self) -> set[str]:
        return {name for name, state in self.states.items() if not self.is_current(state)}

    @property
    def marked(self) -> set[str]:
        """The nodes with the stale label, whose proxy may not have loaded its configuration."""
        return {name for name, node_obj in self.nodes.items() if is_marked(node_obj)}

    @property
    def broken(self) -> list[str]:
        """The nodes that are not Ready, and have not recovered from a restart of their proxy."""
        restarting = filter(is_restarting, self.nodes.values())
        return [get_name(node_obj) for node_obj in restarting if not health.is_ready(node_obj)]

    @property
    def pending(self) -> list[str]:
        """The nodes to update, in order. Those that are down for another reason are left out."""
        marked = self.marked if self.is_salt_down else self.marked & self.states.keys()
        return sorted({*self.outdated, *marked, *self.broken}, key=self._rank)

    def _rank(self, name: str) -> tuple[object, ...]:
        node_obj, state = self.nodes[name], self.states.get(name, ProxyState())
        return (
            # Earlier failures go first, so that a lasting fault does not reach new nodes each run.
            not is_restarting(node_obj),
            self.is_current(state),
            not roles.has_role(node_obj, roles.MASTER),
            # This process reaches the API through that proxy, so others try the restart first.
            roles.has_role(node_obj, roles.BOOTSTRAP),
            len(self.ready_servers & state.servers),
            name,
        )

    def find_redundancy_problems(
        self, names: Collection[str], declared: Container[str]
    ) -> list[Notice]:
        """Report each of these nodes that depends on one API server although more are ready."""
        # Any selection updates all proxies. Without one, expand would also add nodes.
        fallback = [name for name in self.nodes if name in declared][:1]
        problems = []
        for name in sorted(self.states.keys() & set(names)):
            usable = self.states[name].servers & self.ready_servers
            if len(usable) < min(2, len(self.ready_servers)):
                message = Hint(
                    f"its API proxy lists {len(usable)} of {len(self.ready_servers)} API servers;"
                    " expand updates it, so review its plan: ",
                    build_command("plan", *([name] if name in declared else fallback)),
                )
                problems.append(label_with_node("api-proxy-not-redundant", name, message))
        return problems


def inspect(
    cluster: ClusterContext,
    failed: Collection[str] = (),
    only: Container[str] | None = None,
    stopping: str | None = None,
    new_masters: Collection[str] = (),
) -> Proxies:
    """Read all proxies, or ``only`` these. ``ProxyScope`` explains the other arguments."""
    all_nodes = {name: obj for name, obj in _list_nodes(cluster).items() if name != stopping}
    # MetalK8s still lists the API server of a terminating Node, but its own proxy is left alone.
    masters = {name: obj for name, obj in all_nodes.items() if roles.has_role(obj, roles.MASTER)}
    existing_servers = _list_api_servers(masters.values())
    if not existing_servers:
        return Proxies()
    nodes = {name: obj for name, obj in all_nodes.items() if is_maintained(obj)}
    asked = health.list_ready_names(nodes[name] for name in nodes if only is None or name in only)
    # Right after a deployment, a minion may be too busy to respond within Salt's usual timeout.
    responses = read_states(cluster.minions(), asked, waits_if_silent=bool(new_masters))
    endpoints = set(health.list_ready_addresses({"items": cluster.kube.kubernetes_endpoints()}))
    ready_servers = _list_api_servers(
        node_obj
        for name, node_obj in masters.items()
        if name not in failed and IN_PROGRESS_ANNOTATION not in get_annotations(node_obj)
        # A new master has been verified, and a busy one loses its endpoint if its lease expires.
        if name in new_masters or get_internal_ip(node_obj) in endpoints
        # MetalK8s lists the servers from the mine, which a minion without a key cannot update.
        if cluster.keys().is_accepted(name)
    )
    return Proxies(
        nodes,
        # A response without any server is an error message, which does not justify an update.
        {name: state for name, state in responses.items() if state.servers},
        ready_servers,
        existing_servers,
        is_salt_down=bool(asked) and not responses,
        masters=[name for name, node_obj in masters.items() if health.is_deployed(node_obj)],
    )


def prefetch_jobs(cluster: ClusterContext, of_workers: bool) -> None:
    """Start the ping and the proxy read of a plan early, on the masters or on all nodes."""
    names = health.list_ready_names(
        node_obj
        for node_obj in _list_nodes(cluster).values()
        if is_maintained(node_obj) and (of_workers or roles.has_role(node_obj, roles.MASTER))
    )
    for function in (PING, READ_FUNCTION):
        cluster.minions().prefetch(names, function)


def read_states(
    client: Minions, names: Sequence[str], waits_if_silent: bool = False
) -> dict[str, ProxyState]:
    """Return the state of the proxy of each node whose minion responds."""
    run_job = partial(client.run_job, waits_if_silent=waits_if_silent)
    states = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        responses = run_job(batch, READ_FUNCTION, [], RESPONSE_TIMEOUT_S)
        for name, response in responses.items():
            if response is not None and not find_schema_error(response, READ_SCHEMA):
                states[name] = ProxyState(
                    frozenset(response["servers"] or ()),
                    frozenset(response["servers_on_disk"] or ()),
                    response["obstacle"] or "",
                    response["stale_container"] or "",
                )
        # file.grep is built into Salt, so it also works on a minion that has not been synced.
        if unsynced := [name for name in responses if name not in states]:
            search = [nginx_proxy.CONFIG_PATH, f":{API_PORT}"]
            for name, lines in run_job(unsynced, "file.grep", search, RESPONSE_TIMEOUT_S).items():
                servers = frozenset(nginx_proxy.parse_servers(str(lines)))
                states[name] = ProxyState(servers, servers, NO_MODULE)
    return states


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
    proxies = inspect(cluster, only=set(names).difference(silent), stopping=removed)
    obstacles = {}
    for name in sorted(names):
        if name in proxies.nodes:
            reported = proxies.states.get(name, ProxyState()).obstacle
            obstacles[name] = find_node_obstacle(cluster, proxies.nodes[name]) or reported
        elif name in new_versions and detection.is_metalk8s(cluster, new_versions[name]):
            obstacles[name] = _check_template(cluster, saltenv.format_saltenv(new_versions[name]))
    return {name: obstacle for name, obstacle in obstacles.items() if obstacle}


def find_node_obstacle(cluster: ClusterContext, node_obj: NodeObject) -> str:
    """Return what rules out a reload whatever the node's minion reports, or an empty string."""
    if is_restarting(node_obj):
        return "an earlier run has not finished its restart"
    return _check_template(cluster, get_saltenv(node_obj))


def is_restarting(node_obj: NodeObject) -> bool:
    return RESTART_ANNOTATION in get_annotations(node_obj)


def get_saltenv(node_obj: NodeObject) -> str:
    return saltenv.format_saltenv(get_labels(node_obj)[VERSION_LABEL])


def _check_template(cluster: ClusterContext, env: str) -> str:
    return "" if cluster.files.has_file(TEMPLATE, env) else f"{env} does not have {TEMPLATE}"


def _list_nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    """Return the Nodes that MetalK8s deploys, and that therefore run its API proxy."""
    served = {env.removeprefix(saltenv.PREFIX) for env in cluster.files.saltenvs()}
    versions = [version for version in sorted(served) if detection.is_metalk8s(cluster, version)]
    nodes = [obj for each in versions for obj in cluster.kube.nodes(f"{VERSION_LABEL}={each}")]
    if nodes:
        nodes += detection.fill_in_versions(cluster, cluster.kube.nodes(f"!{VERSION_LABEL}"))
    return {get_name(obj): obj for obj in nodes if get_labels(obj).get(VERSION_LABEL) in versions}


def _list_api_servers(masters: Iterable[NodeObject]) -> frozenset[str]:
    """A master that has no InternalIP yet is expected at its SSH host."""
    hosts = [
        get_internal_ip(obj) or get_annotations(obj).get(ssh_annotations.HOST) for obj in masters
    ]
    return frozenset(join_host_port(host, API_PORT) for host in hosts if host)

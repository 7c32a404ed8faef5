"""Inspect and restart MetalK8s's API proxies.

MetalK8s lists the API servers only when it deploys a node. Nodes that were deployed before the
second API server would therefore lose API access when the first one fails. This module compares the
lists with the existing API servers. ``proxy_reload`` updates those that differ.

Where a reload cannot work, MetalK8s's state restarts the proxy, which cuts the node off from the
API for a moment. ``proxy_reload`` decides when to stop doing that.

The list is rendered from
https://github.com/scality/metalk8s/blob/128.0.1/salt/metalk8s/kubernetes/apiserver-proxy/files/apiserver-proxy.conf.j2
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import (
    IN_PROGRESS_ANNOTATION,
    STALE_PROXY_LABEL,
    VERSION_LABEL,
)
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide.stale_proxies import (
    RESPONSE_TIMEOUT_S,
    has_succeeded,
    is_maintained,
)
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    API_PORT,
    NodeObject,
    get_annotations,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.kubernetes.readiness import find_api_problems
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command, label_with_node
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
# This is built into Salt, so it also works on a minion that has not been synced.
READ_FILE_FUNCTION = "file.grep"
COMMAND_FUNCTION = "cmd.run_all"
NO_MODULE = "its minion lacks this extension's module, although a sync may fix that"
UNFINISHED_RESTART = "an earlier run has not finished its restart"

# MetalK8s's state gives the kubelet 10 s to restart the proxy, and the proxy 300 s to be healthy.
RESTART_TIMEOUT_S = 330.0
# Set from just before a restart until the node has recovered. It tells a node that the restart took
# down from one that was down anyway. Its value lists the Pods that were not Ready before.
RESTART_ANNOTATION = "metalk8s-expand.scality.com/api-proxy-restarting"

NodesByName = Mapping[str, NodeObject]


@dataclass(frozen=True)
class ProxyState:
    """What a minion reports about its proxy."""

    # The API servers in the file that the container has.
    servers: frozenset[str]
    # Those in the host's file, which the next container will have.
    servers_on_disk: frozenset[str]
    # Why a reload cannot work, if there is a reason.
    obstacle: str = ""
    # The ID of the container, if the host's file has been replaced since it started.
    stale_container: str = ""
    has_module: bool = True


@dataclass(frozen=True)
class Proxies:
    """The state of MetalK8s's API proxies. API servers are given as host:port."""

    # The deployed Nodes that are not terminating.
    nodes: NodesByName = field(default_factory=dict)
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
        """The nodes whose proxy is known to have the wrong API servers."""
        return {name for name, state in self.states.items() if not self.is_current(state)}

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
        marked = self.marked if self.is_salt_down else self.marked & self.states.keys()
        return sorted({*self.outdated, *marked, *self.broken}, key=self._rank)

    def find_redundancy_problems(
        self, names: Collection[str], declared: Container[str]
    ) -> list[Notice]:
        """Report each of these nodes that depends on one API server although more are ready."""
        problems = []
        for name in sorted(self.states.keys() & set(names)):
            usable = self.states[name].servers & self.ready_servers
            if len(usable) < min(2, len(self.ready_servers)):
                # Any selection updates all proxies. Without one, expand would also add nodes.
                selection = [each for each in (name, *self.nodes) if each in declared][:1]
                message = Hint(
                    f"its API proxy lists {len(usable)} of {len(self.ready_servers)} API servers,"
                    f" which is a single point of failure; expand updates it, so review its plan: ",
                    build_command("plan", *selection),
                )
                problems.append(label_with_node("api-proxy-not-redundant", name, message))
        return problems

    def _rank(self, name: str) -> tuple[object, ...]:
        node_obj = self.nodes[name]
        state = self.states.get(name, ProxyState(frozenset(), frozenset()))
        return (
            # Earlier failures go first, so that a lasting fault does not reach new nodes each run.
            not is_restarting(node_obj),
            self.is_current(state),
            not roles.has_role(node_obj, roles.MASTER),
            # This process reaches the API through that proxy, so others try the restart first.
            is_bootstrap(node_obj),
            len(self.ready_servers & state.servers),
            name,
        )


def inspect(
    cluster: ClusterContext,
    failed: Collection[str] = (),
    only: Container[str] | None = None,
    stopping: str | None = None,
    new_masters: Collection[str] = (),
) -> Proxies:
    """Read the proxies' configurations, and compare them with the API servers.

    ``failed`` names the nodes whose deployment has failed. A proxy may list an API server that is
    on such a node or is not ready, but does not need to. ``only`` limits the proxies to read.
    The ``stopping`` node counts as removed, and the API servers of ``new_masters`` as ready.

    Raises UnreachableError if the Salt master or the API is unavailable.
    """
    all_nodes = {
        name: obj for name, obj in _list_metalk8s_nodes(cluster).items() if name != stopping
    }
    existing_servers = _list_api_servers(all_nodes)
    if not existing_servers:
        return Proxies()
    # MetalK8s still lists the API server of a terminating Node, but its own proxy is left alone.
    nodes = {name: obj for name, obj in all_nodes.items() if is_maintained(obj)}
    ready = health.list_ready_names(nodes.values())
    selected = [name for name in ready if only is None or name in only]
    # Right after a deployment, a minion may be too busy to respond within Salt's usual timeout.
    responses = read_states(cluster.minions(), selected, waits_if_silent=bool(new_masters))
    return Proxies(
        nodes,
        # A response without any server is an error message, which does not justify an update.
        {name: state for name, state in responses.items() if state.servers},
        _list_ready_api_servers(cluster, all_nodes, failed, new_masters),
        existing_servers,
        is_salt_down=bool(selected) and not responses,
        masters=[
            name
            for name, obj in all_nodes.items()
            if roles.has_role(obj, roles.MASTER) and health.is_deployed(obj)
        ],
    )


def find_obstacles(
    cluster: ClusterContext,
    names: Collection[str],
    new_versions: Mapping[str, str],
    removed: str = "",
    silent: Collection[str] = (),
) -> dict[str, str]:
    """Return why a reload cannot work, for those of these nodes to which that applies.

    ``new_versions`` has the version of each node that is about to be deployed. The node
    ``removed`` leaves before that. The ``silent`` minions are not asked.
    """
    proxies = inspect(cluster, only=set(names).difference(silent), stopping=removed)
    obstacles = {}
    for name in proxies.nodes.keys() & set(names):
        if obstacle := find_node_obstacle(cluster, proxies.nodes[name]):
            obstacles[name] = obstacle
        elif name in proxies.states:
            obstacles[name] = proxies.states[name].obstacle
    for name in (new_versions.keys() & set(names)) - proxies.nodes.keys():
        version = new_versions[name]
        if detection.is_metalk8s(cluster, version):
            obstacles[name] = _find_saltenv_obstacle(cluster, saltenv.format_saltenv(version))
    return {name: obstacle for name, obstacle in sorted(obstacles.items()) if obstacle}


def find_node_obstacle(cluster: ClusterContext, node_obj: NodeObject) -> str:
    """Return what rules out a reload whatever the node's minion reports, or an empty string."""
    if is_restarting(node_obj):
        return UNFINISHED_RESTART
    return _find_saltenv_obstacle(cluster, get_saltenv(node_obj))


def _find_saltenv_obstacle(cluster: ClusterContext, env: str) -> str:
    return "" if cluster.files.has_file(TEMPLATE, env) else f"{env} does not have {TEMPLATE}"


def _list_metalk8s_nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    """Return the Nodes that MetalK8s deploys, and that therefore run its API proxy, by name."""
    served = [env.removeprefix(saltenv.PREFIX) for env in cluster.files.saltenvs()]
    versions = {version for version in served if detection.is_metalk8s(cluster, version)}
    nodes = [
        obj for each in sorted(versions) for obj in cluster.kube.nodes(f"{VERSION_LABEL}={each}")
    ]
    if nodes:
        nodes += detection.fill_in_versions(cluster, cluster.kube.nodes(f"!{VERSION_LABEL}"))
    return {get_name(obj): obj for obj in nodes if get_labels(obj).get(VERSION_LABEL) in versions}


def _list_api_servers(nodes: NodesByName) -> frozenset[str]:
    """Return the host:port of each master, using its SSH host if it has no InternalIP yet."""
    addresses = [
        get_internal_ip(obj) or get_annotations(obj).get(ssh_annotations.HOST)
        for obj in nodes.values()
        if roles.has_role(obj, roles.MASTER)
    ]
    return frozenset(join_host_port(address, API_PORT) for address in addresses if address)


def _list_ready_api_servers(
    cluster: ClusterContext, nodes: NodesByName, failed: Collection[str], verified: Collection[str]
) -> frozenset[str]:
    """Return the host:port of each ready API server on a fully deployed node.

    The ``verified`` nodes need no endpoint: a busy API server loses it if its lease expires.
    """
    endpoint_slices = cluster.kube.kubernetes_endpoints()
    ready_addresses = set(health.list_ready_addresses({"items": endpoint_slices}))
    usable = {
        name: node_obj
        for name, node_obj in nodes.items()
        if name not in failed
        and IN_PROGRESS_ANNOTATION not in get_annotations(node_obj)
        and (name in verified or get_internal_ip(node_obj) in ready_addresses)
        # MetalK8s lists the servers from the mine, which a minion without a key cannot update.
        and cluster.keys().is_accepted(name)
    }
    return _list_api_servers(usable)


def prefetch_jobs(cluster: ClusterContext, of_workers: bool) -> None:
    """Start the ping and the proxy read of a plan early, on the masters or on all nodes."""
    names = health.list_ready_names(
        obj
        for obj in _list_metalk8s_nodes(cluster).values()
        if is_maintained(obj) and (of_workers or roles.has_role(obj, roles.MASTER))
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
        unsynced = []
        for name, response in run_job(batch, READ_FUNCTION, [], RESPONSE_TIMEOUT_S).items():
            if response is None or find_schema_error(response, READ_SCHEMA):
                unsynced.append(name)
                continue
            states[name] = ProxyState(
                frozenset(response["servers"] or ()),
                frozenset(response["servers_on_disk"] or ()),
                response["obstacle"] or "",
                response["stale_container"] or "",
            )
        if unsynced:
            arguments = [nginx_proxy.CONFIG_PATH, f":{API_PORT}"]
            returns = run_job(unsynced, READ_FILE_FUNCTION, arguments, RESPONSE_TIMEOUT_S)
            for name, grep_output in returns.items():
                servers = frozenset(nginx_proxy.parse_servers(str(grep_output)))
                states[name] = ProxyState(servers, servers, NO_MODULE, has_module=False)
    return states


def describe_wrong_servers(names: Sequence[str]) -> Notice:
    message = Hint(
        f"MetalK8s lists the wrong API servers for the API proxy on {format_first_names(names)}; it"
        " reads their addresses from the Salt mine, which is probably outdated; refresh it first: ",
        Command("salt '*' mine.update"),
    )
    return Notice("api-proxies-outdated", message)


def restart(cluster: ClusterContext, node_obj: NodeObject, clock: Clock) -> object:
    """Apply the proxy's state on a node. Return the job return, or None if there is no response.

    Call ``mark_restarting`` first. Raises DeadlineError if this process
    reaches the API through that proxy, and the API does not return.
    """
    name = get_name(node_obj)
    sls = releases.API_PROXY.name
    arguments = [sls, {"__kwarg__": True, "saltenv": get_saltenv(node_obj)}]
    # A busy minion can miss Salt's query for the running job, although the state goes on.
    returns = cluster.minions(resends=False).run_job(
        [name], "state.sls", arguments, RESTART_TIMEOUT_S, waits_if_silent=True
    )
    job_return = returns.get(name)
    if has_succeeded(job_return):
        _stop_stale_container(cluster.minions(), name)
    if is_bootstrap(node_obj):
        wait = Wait(
            "the API behind the restarted proxy",
            RESTART_TIMEOUT_S,
            node=name,
            code="api-proxy-not-ready",
            hint=build_repair_hint(node_obj),
        )
        wait_until(wait, lambda: find_api_problems(cluster.kube), clock)
    if was_rejected(job_return) and not is_restarting(node_obj):
        unmark_restarting(cluster.kube, name)
    return job_return


def _stop_stale_container(client: Minions, name: str) -> None:
    """Have the kubelet start a new container, if the proxy's state has left the old one running.

    The state restarts nothing if the file is back to the content with which the Pod was created.
    """
    state = read_states(client, [name]).get(name)
    if state and state.stale_container:
        command = ["crictl", "stop", state.stale_container]
        keywords = {"__kwarg__": True, "python_shell": False}
        client.run_job([name], COMMAND_FUNCTION, [command, keywords], RESPONSE_TIMEOUT_S)


def was_rejected(job_return: object) -> bool:
    """Return whether a job failed before its first state, as during a concurrent state run."""
    return job_return is not None and not isinstance(job_return, Mapping)


def build_repair_hint(node_obj: NodeObject) -> Hint:
    """Return the hint for a node that the restart of its proxy has cut off."""
    sls = releases.API_PROXY.name
    return Hint(
        "fix the cause, and apply the proxy's state again: ",
        Command(f"salt {get_name(node_obj)} state.sls {sls} saltenv={get_saltenv(node_obj)}"),
    )


def is_restarting(node_obj: NodeObject) -> bool:
    return RESTART_ANNOTATION in get_annotations(node_obj)


def is_bootstrap(node_obj: NodeObject) -> bool:
    return roles.has_role(node_obj, roles.BOOTSTRAP)


def get_unready_before_restart(node_obj: NodeObject) -> list[str]:
    return [pod for pod in get_annotations(node_obj)[RESTART_ANNOTATION].split(",") if pod]


def mark_restarting(kube: Kube, name: str, unready_pods: Collection[str]) -> None:
    annotations = {RESTART_ANNOTATION: ",".join(unready_pods)}
    kube.merge_patch_node(name, {"metadata": {"annotations": annotations}})


def unmark_restarting(kube: Kube, name: str) -> None:
    kube.merge_patch_node(name, {"metadata": {"annotations": {RESTART_ANNOTATION: None}}})


def get_saltenv(node_obj: NodeObject) -> str:
    return saltenv.format_saltenv(get_labels(node_obj)[VERSION_LABEL])

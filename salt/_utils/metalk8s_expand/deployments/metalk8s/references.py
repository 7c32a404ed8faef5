"""Update the Kubernetes objects in which MetalK8s still lists removed nodes, or report them.

When MetalK8s deploys a node, it adds the node to objects such as the control-plane ingress Service.
It has no procedure that takes a node out again. This module compares each of these objects with the
existing Nodes and, where they differ, runs the MetalK8s SLS that rewrites the object. That does not
depend on knowing which node was removed, so repeating an interrupted removal completes the cleanup.
"""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import cast
from urllib.parse import urlsplit

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import monitor_peers, pod_network
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import collect_node_addresses
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.interface.departure import DepartingNode
from metalk8s_expand.deployments.metalk8s import releases
from metalk8s_expand.platform.clock import Pending, Wait, poll_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, LockedError, StoppedError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_labels, get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, join_hints, to_notice
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.salt import orchestration_result, saltenv
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation

log = logging.getLogger(__name__)


INGRESS_SERVICE = (
    "/api/v1/namespaces/metalk8s-ingress/services/ingress-nginx-control-plane-controller"
)
SYSTEM_PODS = "/api/v1/namespaces/kube-system/pods"
ETCD_SERVERS_FLAG = "--etcd-servers="
# Each SLS only writes a few API objects, but compiling the pillar is slow in a large cluster.
ORCHESTRATION_TIMEOUT_S = 300.0


@dataclass(frozen=True)
class NodeList:
    """A Kubernetes object in which MetalK8s lists nodes."""

    # Identifies the update in a plan's ``pending_work``.
    kind: str
    # The role of the nodes that the object lists, or None for all nodes.
    role: str | None
    # Names the object in notes for the operator.
    description: str
    # The SLS that rewrites the object from the existing Nodes.
    sls: releases.Sls
    # Returns the entries that belong to no existing Node, or None if the cluster has no such list.
    find_stale_entries: Callable[[Kube, Settings], list[str] | None]


def find_stale_ingress_addresses(kube: Kube, settings: Settings) -> list[str] | None:
    """Return the addresses in the control-plane ingress Service that belong to no master."""
    external_ips = _read_ingress_addresses(kube)
    if not external_ips:
        return None
    masters = kube.nodes(roles.format_label_key(roles.MASTER))
    addresses = collect_node_addresses(settings.nodes, masters)
    master_addresses = {address for master in masters for address in addresses[get_name(master)]}
    # Skip the first external IP: users reach the ingress there, and it may be a virtual IP or that
    # of a load balancer.
    return [address for address in external_ips[1:] if address not in master_addresses]


NODE_LISTS = (
    NodeList(
        "update-ingress",
        roles.MASTER,
        "the control-plane ingress Service",
        releases.CONTROL_PLANE_INGRESS,
        find_stale_ingress_addresses,
    ),
    NodeList(
        monitor_peers.UPDATE_KIND,
        None,
        f"the ConfigMap {pod_network.MONITOR_NAMESPACE}/{monitor_peers.CONFIG_MAP}",
        releases.NETWORK_PEERS,
        lambda kube, _settings: monitor_peers.find_stale_entries(kube),
    ),
)


def find_ingress_losses(
    cluster: ClusterContext, nodes: Sequence[DepartingNode]
) -> dict[str, list[Loss]]:
    """Return a loss, by name, for a node at whose address the ingress is reached, or may be."""
    try:
        version = _find_metalk8s_version(cluster)
        if version is None or not releases.CONTROL_PLANE_INGRESS.exists(
            cluster.files.has_sls, version
        ):
            return {}
        external_ips = _read_ingress_addresses(cluster.kube)
    except ExpandError as error:
        masters = [node for node in nodes if roles.has_role(node.node_obj or {}, roles.MASTER)]
        reason = Hint("cannot tell which node has it: ", error.as_notice)
        return {node.name: [_build_ingress_loss(node, reason)] for node in masters}
    advice = Hint(
        "the MetalK8s UI, Grafana and OIDC logins stop working. To move it, change"
        " spec.controlPlane.ingress of the ClusterConfig main, as in 'Changing the Control Plane"
        " Ingress IP' in the MetalK8s documentation, and then run: ",
        _build_command(releases.CHANGE_INGRESS_ADDRESS, version),
    )
    return {
        node.name: [_build_ingress_loss(node, advice)]
        for node in nodes
        if external_ips and external_ips[0] in node.released_addresses
    }


def _build_ingress_loss(node: DepartingNode, detail: Hint) -> Loss:
    return Loss(
        LossCode.CLUSTER,
        node.name,
        "cluster:ingress",
        "The control-plane ingress",
        "loses its address",
        detail,
        needs_consent=not node.host_is_gone,
    )


def plan_list_updates(
    cluster: ClusterContext, settings: Settings, leaving: Mapping[str, Collection[str]]
) -> dict[str, list[str]]:
    """Return the entries to take out of each list, by kind. ``leaving`` has roles by node name."""
    version = _find_metalk8s_version(cluster)
    updates = {}
    for node_list in NODE_LISTS:
        if version is None or not node_list.sls.exists(cluster.files.has_sls, version):
            continue
        entries = [name for name in leaving if node_list.role in (None, *leaving[name])]
        # A list that cannot be read must not prevent the removal of a node.
        with suppress(UnreachableError) if leaving else nullcontext():
            stale = node_list.find_stale_entries(cluster.kube, settings)
            # Since 133.0.15, the monitor's SLS still exists, but no longer writes a list.
            entries = [] if stale is None else entries + stale
        if entries:
            updates[node_list.kind] = entries
    return updates


def update_node_lists(
    removal: Operation, nodes: Sequence[DepartingNode], kinds: Collection[str]
) -> None:
    """Take removed nodes out of the Kubernetes objects in which MetalK8s lists nodes."""
    cluster = removal.run.cluster
    version = _find_metalk8s_version(cluster)
    if version is None:
        return
    for node_list in NODE_LISTS:
        if node_list.kind in kinds and (failure := _update_list(removal, node_list, version)):
            removal.problems.append(Notice("node-list-outdated", failure))
    removal.notes += _describe_stale_etcd_endpoints(cluster, nodes, version)


def _update_list(removal: Operation, node_list: NodeList, version: str) -> Hint | None:
    """Run the SLS that rewrites a Kubernetes object, if that object still lists removed nodes.

    Return what failed, or None.
    """
    run = removal.run
    settings = removal.settings
    kube = run.cluster.kube
    sls = node_list.sls.name
    command = _build_command(node_list.sls, version)
    try:
        stale = node_list.find_stale_entries(kube, settings)
        if not stale:
            return None
        log.debug("%s has %d stale entries", node_list.description, len(stale))
        problems = _find_upgrade_problems(kube, version)
        if not problems:
            run.progress("", "references", f"updating {node_list.description}")
            problems = _orchestrate(run, sls, version)
        remaining = node_list.find_stale_entries(kube, settings)
    except (StoppedError, LockedError):
        raise
    except ExpandError as error:
        return Hint(
            f"{node_list.description} may still list removed nodes: ",
            error.as_notice,
            ". To update it, run: ",
            command,
        )
    if remaining:
        reason = join_hints(problems) or f"{sls} succeeded but did not change that"
        return Hint(
            f"{node_list.description} still lists {format_first_names(remaining)}: ",
            reason,
            ". To update it, fix the cause and run: ",
            command,
        )
    if problems:
        return Hint(f"{sls} failed: ", join_hints(problems), ". To repeat it, run: ", command)
    return None


def _find_upgrade_problems(kube: Kube, version: str) -> list[Notice]:
    """Return a message if some Nodes are not at ``version``, as in an unfinished upgrade.

    The orchestrations that update MetalK8s's lists of nodes must not run then. Each also deploys an
    add-on in the version of its saltenv, which would disturb the order of the upgrade or downgrade.
    """
    outdated_nodes = [
        get_name(node)
        for node in kube.nodes()
        if health.is_deployed(node) and get_labels(node).get(VERSION_LABEL, version) != version
    ]
    if not outdated_nodes:
        return []
    names = format_first_names(outdated_nodes)
    return [to_notice(f"the upgrade or downgrade of {names} to {version} is not finished")]


def _orchestrate(run: RunContext, sls: str, version: str) -> list[Notice]:
    """Run an SLS as an orchestration, wait for its result, and return its failures."""
    run.ensure_step_can_start("references")
    jobs = run.cluster.orchestrations()
    job = jobs.generate_job_id()

    def read_failures() -> list[Notice] | Pending:
        result = jobs.result(job)
        if result is not None:
            return orchestration_result.find_problems(result)
        if jobs.is_dead(job):
            return [to_notice(f"job {job} exited without a result")]
        return Pending([to_notice(f"job {job} is still running")])

    log.debug("starting %s as job %s", sls, job)
    try:
        jobs.start(job, sls, saltenv.format_saltenv(version), {})
        wait = Wait(sls, ORCHESTRATION_TIMEOUT_S, code="orchestration-timeout")
        return poll_until(wait, read_failures, run.stoppable_clock)
    finally:
        jobs.forget_states(job)


def _describe_stale_etcd_endpoints(
    cluster: ClusterContext, removed: Sequence[DepartingNode], version: str
) -> list[Notice]:
    """Return a note if API servers still have removed nodes in their ``--etcd-servers`` flag.

    The flag is not updated here. That would restart every API server, so the operator chooses the
    time. MetalK8s's orchestration for them is not suggested, because it also applies the proxy's
    state. That restarts a proxy that we have reloaded, and with it the controller manager and the
    scheduler, which lose their leases.
    """
    try:
        pods = cluster.kube.list_all(SYSTEM_PODS, {"labelSelector": "component=kube-apiserver"})
    except ExpandError as error:
        return [error.as_notice.prepend("the API servers may still list removed etcd members: ")]
    removed_names = {node.name for node in removed}
    servers = []
    listed: set[str] = set()
    for pod in cast("list[PodObject]", pods):
        pod_node = sanitize(pod["spec"].get("nodeName", ""))
        hosts = _parse_etcd_hosts(pod)
        stale = [node.name for node in removed if node.released_addresses.intersection(hosts)]
        # The mirror Pod of a removed node may outlive its Node for a minute.
        if stale and pod_node not in removed_names:
            servers.append(pod_node)
            listed.update(stale)
    if not servers:
        return []
    names = format_first_names(sorted(listed))
    job = f"state.sls {releases.API_SERVERS.name} saltenv={saltenv.format_saltenv(version)}"
    # A minion may not answer the master while its API server restarts.
    commands = [
        Command(f"salt --timeout=300 {shlex.quote(name)} {job}") for name in sorted(servers)
    ]
    hint = Hint(
        f"the API servers of {format_first_names(servers)} still list the former address of"
        f" {names} in --etcd-servers, and use the other members. Updating one restarts it, and"
        " renews its certificates if they are due. If it is the only one, the controller manager"
        " and the scheduler restart too. To update them, run one at a time: ",
        join_hints(commands),
    )
    return [to_notice(hint)]


def _parse_etcd_hosts(pod: PodObject) -> list[str]:
    urls = []
    for container in pod["spec"].get("containers") or ():
        arguments: Sequence[str] = [*container.get("command", ()), *container.get("args", ())]
        for argument in arguments:
            if argument.startswith(ETCD_SERVERS_FLAG):
                urls += argument.removeprefix(ETCD_SERVERS_FLAG).split(",")
    return [canonicalize(urlsplit(url).hostname or "") for url in urls if url]


def _read_ingress_addresses(kube: Kube) -> list[str]:
    """Return the external IPs of the control-plane ingress Service; none if it does not exist.

    The first one is the address at which users reach the ingress.
    """
    service = explain_forbidden(
        "read the control-plane ingress Service", lambda: kube.get(INGRESS_SERVICE)
    )
    if service is None:
        return []
    external_ips = service["spec"].get("externalIPs") or ()
    return [canonicalize(sanitize(address)) for address in external_ips]


def _find_metalk8s_version(cluster: ClusterContext) -> str | None:
    """Return the cluster's version, or None if MetalK8s's own states do not deploy its nodes."""
    cluster_version = cluster.version()
    if cluster_version is None:
        return None
    version = cluster_version.items[0]
    return version if detection.is_metalk8s(cluster, version) else None


def _build_command(sls: releases.Sls, version: str) -> Command:
    environment = saltenv.format_saltenv(version)
    return Command(f"salt-run state.orchestrate {sls.name} saltenv={environment}")

"""Update the Kubernetes objects in which MetalK8s still lists removed nodes, or report them.

MetalK8s adds a node to these objects, but has no procedure that takes one out. So each is compared
with the existing Nodes, and rewritten by its SLS where they differ. That does not depend on which
node was removed, so repeating an interrupted removal completes the cleanup.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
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
from metalk8s_expand.deployments.metalk8s.dependents import SYSTEM_PODS
from metalk8s_expand.platform.clock import Pending, Wait, poll_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import ExpandError, LockedError, StoppedError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import get_labels, get_name
from metalk8s_expand.platform.messages import Command, Hint, Notice, join_hints, to_notice
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.salt.orchestration_result import find_problems
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import Operation

INGRESS_SERVICE = (
    "/api/v1/namespaces/metalk8s-ingress/services/ingress-nginx-control-plane-controller"
)
# Each SLS only writes a few API objects, but compiling the pillar is slow in a large cluster.
ORCHESTRATION_TIMEOUT_S = 300.0


@dataclass(frozen=True)
class NodeList:
    """A Kubernetes object in which MetalK8s lists nodes."""

    # Identifies the update in a plan's ``pending_work``.
    kind: str
    # The role of the nodes that the object lists, or None for all nodes.
    role: str | None
    description: str
    sls: releases.Sls
    # Returns the entries that belong to no existing Node, or None if the cluster has no such list.
    find_stale_entries: Callable[[Kube, Settings], list[str] | None]


def _read_ingress_addresses(kube: Kube) -> list[str]:
    """Users reach the ingress at the first, which may be a virtual IP or a load balancer's."""
    what = "read the control-plane ingress Service"
    service = explain_forbidden(what, lambda: kube.get(INGRESS_SERVICE))
    external_ips = service["spec"].get("externalIPs") if service else None
    return [canonicalize(sanitize(address)) for address in external_ips or ()]


def _find_stale_ingress_addresses(kube: Kube, settings: Settings) -> list[str] | None:
    external_ips = _read_ingress_addresses(kube)
    if not external_ips:
        return None
    masters = kube.nodes(roles.format_label_key(roles.MASTER))
    addresses = collect_node_addresses(settings.nodes, masters)
    in_use = {address for master in masters for address in addresses[get_name(master)]}
    return [address for address in external_ips[1:] if address not in in_use]


NODE_LISTS = (
    NodeList(
        "update-ingress",
        roles.MASTER,
        "the control-plane ingress Service",
        releases.CONTROL_PLANE_INGRESS,
        _find_stale_ingress_addresses,
    ),
    NodeList(
        monitor_peers.UPDATE_KIND,
        None,
        f"the ConfigMap {pod_network.MONITOR_NAMESPACE}/{monitor_peers.CONFIG_MAP}",
        releases.NETWORK_PEERS,
        lambda kube, _settings: monitor_peers.find_stale_entries(kube),
    ),
)


def find_ingress_losses(cluster: ClusterContext, nodes: Sequence[DepartingNode]) -> list[Loss]:
    """Return a loss for a node at whose address the ingress is reached, or may be."""
    try:
        version = _find_metalk8s_version(cluster)
        if not version or not releases.CONTROL_PLANE_INGRESS.exists(cluster.files.has_sls, version):
            return []
        entry = _read_ingress_addresses(cluster.kube)[:1]
        holders = [node for node in nodes if node.released_addresses.intersection(entry)]
        detail = Hint(
            "the MetalK8s UI, Grafana and OIDC logins stop working. To move it, change"
            " spec.controlPlane.ingress of the ClusterConfig main, as in 'Changing the Control"
            " Plane Ingress IP' in the MetalK8s documentation, and then run: ",
            releases.CHANGE_INGRESS_ADDRESS.build_command(version),
        )
    except ExpandError as error:
        holders = [node for node in nodes if roles.has_role(node.node_obj or {}, roles.MASTER)]
        detail = Hint("cannot tell which node has it: ", error.as_notice)
    return [
        Loss(
            LossCode.CLUSTER,
            node.name,
            "cluster:ingress",
            "The control-plane ingress",
            "loses its address",
            detail,
            needs_consent=not node.host_is_gone,
        )
        for node in holders
    ]


def plan_list_updates(
    cluster: ClusterContext, settings: Settings, leaving: Mapping[str, Collection[str]]
) -> dict[str, list[str]]:
    """Return the entries to take out of each list, by kind. ``leaving`` has roles by node name."""
    version = _find_metalk8s_version(cluster)
    updates = {}
    for node_list in NODE_LISTS:
        if version is None or not node_list.sls.exists(cluster.files.has_sls, version):
            continue
        try:
            stale = node_list.find_stale_entries(cluster.kube, settings)
        except UnreachableError:
            if not leaving:
                raise
            # A list that cannot be read must not prevent the removal of a node.
            stale = []
        names = [name for name in leaving if node_list.role in (None, *leaving[name])]
        # Since 133.0.15, the monitor's SLS still exists, but no longer writes a list.
        if stale is not None and names + stale:
            updates[node_list.kind] = names + stale
    return updates


def update_node_lists(
    operation: Operation, removed: Sequence[DepartingNode], kinds: Collection[str]
) -> None:
    cluster = operation.run.cluster
    version = _find_metalk8s_version(cluster)
    if version is None:
        return
    for node_list in (each for each in NODE_LISTS if each.kind in kinds):
        try:
            problems = _update_list(operation.run, operation.settings, node_list, version)
        except (StoppedError, LockedError):
            raise
        except ExpandError as error:
            problems = [error.as_notice]
        if problems:
            hint = Hint(
                f"the update of {node_list.description} failed: ",
                join_hints(problems),
                ". Fix the cause, and run: ",
                node_list.sls.build_command(version),
            )
            operation.problems.append(Notice("node-list-outdated", hint))
    if removed:
        operation.notes += _report_etcd_endpoints(cluster.kube, removed, version)


def _update_list(
    run: RunContext, settings: Settings, node_list: NodeList, version: str
) -> list[Notice]:
    kube = run.cluster.kube
    if not node_list.find_stale_entries(kube, settings):
        return []
    # The SLS also deploys an add-on in its version, which would disturb the order of an upgrade.
    if behind := [
        get_name(node)
        for node in kube.nodes()
        if health.is_deployed(node) and get_labels(node).get(VERSION_LABEL, version) != version
    ]:
        names = format_first_names(behind)
        return [to_notice(f"the upgrade or downgrade of {names} to {version} is not finished")]
    run.progress("", "references", f"updating {node_list.description}")
    problems = _orchestrate(run, node_list.sls.name, version)
    if not problems and (stale := node_list.find_stale_entries(kube, settings)):
        return [to_notice(f"its job succeeded, but it still lists {format_first_names(stale)}")]
    return problems


def _orchestrate(run: RunContext, sls: str, version: str) -> list[Notice]:
    run.ensure_step_can_start("references")
    jobs = run.cluster.orchestrations()
    job = jobs.generate_job_id()

    def read_failures() -> list[Notice] | Pending:
        if (result := jobs.result(job)) is not None:
            return find_problems(result)
        if jobs.is_dead(job):
            return [to_notice(f"job {job} exited without a result")]
        return Pending([to_notice(f"job {job} is still running")])

    try:
        jobs.start(job, sls, format_saltenv(version), {})
        wait = Wait(sls, ORCHESTRATION_TIMEOUT_S, code="orchestration-timeout")
        return poll_until(wait, read_failures, run.stoppable_clock)
    finally:
        jobs.forget_states(job)


def _report_etcd_endpoints(
    kube: Kube, removed: Sequence[DepartingNode], version: str
) -> list[Notice]:
    """Return a note if API servers still have removed nodes in their ``--etcd-servers`` flag.

    An update restarts them, so the operator chooses the time. MetalK8s's orchestration for them is
    not suggested, because it also restarts a proxy that we have reloaded, and with it the
    controller manager and the scheduler.
    """
    try:
        pods = kube.list_all(SYSTEM_PODS, {"labelSelector": "component=kube-apiserver"})
    except ExpandError as error:
        return [error.as_notice.prepend("the API servers may still list removed etcd members: ")]
    released = {address for node in removed for address in node.released_addresses}
    stale = [pod for pod in pods if released.intersection(_parse_etcd_hosts(pod))]
    nodes = {sanitize(pod["spec"].get("nodeName", "")) for pod in stale}
    # The mirror Pod of a removed node may outlive its Node for a minute.
    servers = sorted(nodes.difference(node.name for node in removed))
    if not servers:
        return []
    job = f"state.sls {releases.API_SERVERS.name} saltenv={format_saltenv(version)}"
    hint = Hint(
        f"the API servers of {format_first_names(servers)} still list a removed member in"
        " --etcd-servers, and use the others. Updating one restarts it, so run one at a time: ",
        # A minion may not answer the master while its API server restarts.
        join_hints(Command(f"salt --timeout=300 {shlex.quote(name)} {job}") for name in servers),
    )
    return [to_notice(hint)]


def _parse_etcd_hosts(pod: JsonObject) -> Iterator[str]:
    for container in pod["spec"].get("containers") or ():
        for argument in (*container.get("command", ()), *container.get("args", ())):
            flag, _, urls = argument.partition("=")
            if flag == "--etcd-servers":
                yield from (canonicalize(urlsplit(url).hostname or "") for url in urls.split(","))


def _find_metalk8s_version(cluster: ClusterContext) -> str | None:
    """Return the cluster's version, or None if MetalK8s's own states do not deploy its nodes."""
    found = cluster.version()
    return found.items[0] if found and detection.is_metalk8s(cluster, found.items[0]) else None

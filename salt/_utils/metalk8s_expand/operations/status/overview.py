"""Read what both ``status`` and ``health`` show, with no request for each node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from metalk8s_expand.cluster.certificates import inspection
from metalk8s_expand.cluster.certificates.collection import collect_certificates
from metalk8s_expand.cluster.certificates.expiry import CertificatesByNode
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import client
from metalk8s_expand.cluster.health.verification import COREDNS
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import list_internal_ips
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.deployments.cluster_wide.proxy_update import Proxies, inspect_proxies
from metalk8s_expand.operations.status.results import (
    ApiServers,
    Dns,
    EtcdSection,
    LockSection,
    NodeCount,
    Overview,
    Section,
)
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.client import Kube, LeaseClient, find_kubeconfig
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    NodeObject,
    PodObject,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import is_alive

S = TypeVar("S", bound=Section)
Nodes = Mapping[str, NodeObject]


def read_nodes(cluster: ClusterContext) -> Nodes:
    return {get_name(node_obj): node_obj for node_obj in cluster.kube.nodes()}


def is_in_service(node_obj: NodeObject) -> bool:
    return health.is_deployed(node_obj) and not is_terminating(node_obj)


def read_overview(cluster: ClusterContext, nodes: Nodes, now: float) -> Overview:
    # The clients are created before the threads that use them.
    kube, leases, etcd_client = cluster.kube, cluster.leases(), cluster.connect_etcd()
    masters = {name: each for name, each in nodes.items() if roles.has_role(each, roles.MASTER)}
    with ThreadPoolExecutor(max_workers=4) as pool:
        etcd = pool.submit(_read_section, EtcdSection(), lambda: _read_etcd(etcd_client))
        api_servers = pool.submit(
            _read_section, ApiServers(total=len(masters)), lambda: _read_api_servers(kube, masters)
        )
        dns = pool.submit(_read_section, Dns(), lambda: _read_dns(kube))
        lock = pool.submit(_read_section, LockSection(), lambda: _read_lock(leases, now))

    everyone, by_role = NodeCount(), {role: NodeCount() for role in roles.KNOWN}
    for node_obj in nodes.values():
        is_ready = _is_serving(node_obj)
        for count in (
            everyone,
            *(by_role[role] for role in roles.parse_roles(get_labels(node_obj))),
        ):
            count.total += 1
            count.ready += is_ready
    return Overview(
        nodes=everyone,
        roles={role: count for role, count in by_role.items() if count.total},
        etcd=etcd.result(),
        api_servers=api_servers.result(),
        dns=dns.result(),
        lock=lock.result(),
        proxies_behind=[name for name in nodes if STALE_PROXY_LABEL in get_labels(nodes[name])],
    )


def read_proxies(cluster: ClusterContext, overview: Overview) -> tuple[Proxies, list[Notice]]:
    """Ask the minions, and add the outdated proxies that no label reveals to the overview."""
    try:
        proxies = inspect_proxies(cluster)
    except ExpandError as error:
        return Proxies(), [to_notice(f"cannot read the API proxies: {error.message}")]
    overview.proxies_behind = sorted(proxies.outdated.union(overview.proxies_behind))
    return proxies, []


def read_certificates(
    cluster: ClusterContext, nodes: Iterable[NodeObject], clock: Clock
) -> CertificatesByNode:
    versions = {get_name(each): get_labels(each).get(VERSION_LABEL) for each in nodes}
    saltenvs = {name: version and format_saltenv(version) for name, version in versions.items()}
    kubeconfig = find_kubeconfig(cluster.opts)
    master = inspection.inspect_master_certificate(kubeconfig.path, kubeconfig.context, clock)
    return collect_certificates(cluster.minions(), saltenvs, master)


def _read_section(blank: S, read: Callable[[], S]) -> S:
    """A broken cluster is when the overview is needed, so no section may fail the command."""
    try:
        return read()
    except ExpandError as error:
        blank.unknown = error.message
        return blank


def _read_etcd(etcd: client.Etcd | None) -> EtcdSection:
    if etcd is None:
        return EtcdSection(unknown="no Node with the etcd role has an address")
    return EtcdSection(members=etcd.members())


def _read_api_servers(kube: Kube, masters: Nodes) -> ApiServers:
    """An API server that stops leaves the endpoints within about fifteen seconds."""
    addresses = set(health.list_ready_addresses({"items": kube.kubernetes_endpoints()}))
    servers = ApiServers(total=len(masters))
    for name, node_obj in masters.items():
        is_missing = addresses.isdisjoint(list_internal_ips(node_obj))
        (servers.missing if is_missing else servers.answering).append(name)
    return servers


def _read_dns(kube: Kube) -> Dns:
    deployment = kube.deployment(SYSTEM_NAMESPACE, COREDNS) or {}
    labels = ((deployment.get("spec") or {}).get("selector") or {}).get("matchLabels")
    if not labels:
        return Dns(unknown=f"{SYSTEM_NAMESPACE} has no Deployment {COREDNS} with matchLabels")
    selector = ",".join(f"{key}={value}" for key, value in labels.items())
    pods = list(filter(_is_serving, kube.pods(SYSTEM_NAMESPACE, {"labelSelector": selector})))
    nodes = sorted({str((pod.get("spec") or {}).get("nodeName", "")) for pod in pods})
    return Dns(ready=len(pods), wanted=health.count_replicas(deployment)[0], nodes=nodes)


def _read_lock(leases: LeaseClient, now: float) -> LockSection:
    lease = rules.parse_lease(leases.get())
    if lease is None or not lease.holder:
        return LockSection(held=False)
    return LockSection(
        held=True,
        run=lease.run,
        command=lease.command,
        user=lease.user,
        host=lease.host,
        since=lease.acquired,
        renewed=lease.renewed,
        alive=is_alive(lease, now),
    )


def _is_serving(obj: NodeObject | PodObject) -> bool:
    return health.is_ready(obj) and not is_terminating(obj)

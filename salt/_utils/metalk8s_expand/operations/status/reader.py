"""Read the state of the cluster for ``status`` and ``health``.

No request is made per node, so a large cluster needs no more of them than a small one. A part of
the overview that cannot be read is reported as unknown instead of failing the command.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from metalk8s_expand.cluster.certificates.collection import collect_certificates
from metalk8s_expand.cluster.certificates.expiry import CertificatesByNode, SaltenvsByNode
from metalk8s_expand.cluster.certificates.inspection import inspect_master_certificate
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes.health import is_deployed
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.deployments.cluster_wide.proxy_update import Proxies, inspect_proxies
from metalk8s_expand.deployments.health.verification import COREDNS
from metalk8s_expand.operations.status.overview import Dns, Overview, Unknown
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube, find_kubeconfig
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, NodeObject, get_labels
from metalk8s_expand.platform.messages import Problem, to_problem
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import is_alive

log = logging.getLogger(__name__)

T = TypeVar("T")


def read_overview(cluster: ClusterContext, nodes: Sequence[NodeObject], now: float) -> Overview:
    kube = cluster.kube
    leases = cluster.leases()
    etcd_client = cluster.connect_etcd()
    with ThreadPoolExecutor(max_workers=4) as pool:
        etcd = pool.submit(_try_read, "etcd", lambda: _read_members(etcd_client))
        endpoints = pool.submit(_try_read, "the API endpoints", kube.kubernetes_endpoints)
        dns = pool.submit(_try_read, "CoreDNS", lambda: _read_dns(kube))
        lock = pool.submit(_try_read, "the lock", lambda: rules.parse_lease(leases.get()))
    lease = lock.result()
    return Overview(
        nodes=nodes,
        etcd=etcd.result(),
        endpoints=endpoints.result(),
        dns=dns.result(),
        lock=lease,
        is_holder_alive=not isinstance(lease, Unknown) and is_alive(lease, now),
    )


def read_proxies(cluster: ClusterContext) -> tuple[Proxies, list[Problem]]:
    """Return the state of the API proxies, and a problem if it cannot be read."""
    proxies = _try_read("the API proxies", lambda: inspect_proxies(cluster))
    if isinstance(proxies, Unknown):
        return Proxies(), [to_problem(f"cannot read the API proxies: {proxies.cause}")]
    return proxies, []


def _try_read(subject: str, read: Callable[[], T]) -> T | Unknown:
    try:
        return read()
    except ExpandError as error:
        log.debug("Cannot read %s for the overview: %s", subject, error.message)
        return Unknown(error.message)


def _read_members(etcd: Etcd | None) -> list[Member]:
    if etcd is None:
        raise UnreachableError("no Node with the etcd role has an address")
    return etcd.members()


def _read_dns(kube: Kube) -> Dns:
    deployment = kube.deployment(SYSTEM_NAMESPACE, COREDNS)
    if deployment is None:
        raise UnreachableError(f"there is no Deployment {COREDNS} in {SYSTEM_NAMESPACE}")
    labels = ((deployment.get("spec") or {}).get("selector") or {}).get("matchLabels")
    if not labels:
        raise UnreachableError(f"the selector of the Deployment {COREDNS} has no matchLabels")
    label_selector = ",".join(f"{key}={value}" for key, value in labels.items())
    return Dns(deployment, kube.pods(SYSTEM_NAMESPACE, {"labelSelector": label_selector}))


def read_nodes(cluster: ClusterContext) -> dict[str, NodeObject]:
    return {node_obj["metadata"]["name"]: node_obj for node_obj in cluster.kube.nodes()}


def list_deployed_nodes(
    observed: Mapping[str, NodeObject], names: Sequence[str] | None = None
) -> list[str]:
    """Return the Nodes, declared or not, whose kubelet has reported and that are not deleted."""
    selected = set(observed if names is None else names)
    return [
        name
        for name, node_obj in observed.items()
        if name in selected and is_deployed(node_obj) and not is_terminating(node_obj)
    ]


def get_saltenvs(observed: Mapping[str, NodeObject]) -> SaltenvsByNode:
    return {
        name: format_saltenv(version)
        for name, node_obj in observed.items()
        if (version := get_labels(node_obj).get(VERSION_LABEL))
    }


def read_certificates(
    cluster: ClusterContext, names: Sequence[str], saltenvs: SaltenvsByNode, clock: Clock
) -> CertificatesByNode:
    """Read the certificates of the named nodes, and the Salt master's API client certificate."""
    kubeconfig = find_kubeconfig(cluster.opts)
    return {
        **collect_certificates(cluster.minions(), names, saltenvs),
        **inspect_master_certificate(kubeconfig.path, kubeconfig.context, clock),
    }

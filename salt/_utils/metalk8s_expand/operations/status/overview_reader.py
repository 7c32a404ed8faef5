"""Read the state of etcd, the API servers, CoreDNS and the lock for ``status`` and ``health``.

The requests are concurrent, and none is made per node, so a large cluster needs no more of them
than a small one. A part that cannot be read is reported as unknown, with the cause, instead of
failing the command.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar, cast

from metalk8s_expand.cluster.access import ClusterAccess
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.verification import COREDNS
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.operations.status.overview import DeploymentObject, Dns, Overview, Unknown
from metalk8s_expand.platform.errors import ExpandError, UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.lease import LeaseClient
from metalk8s_expand.platform.kubernetes.metadata import SYSTEM_NAMESPACE
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import (
    Problem,
    to_problem,
)
from metalk8s_expand.runs.locking import rules
from metalk8s_expand.runs.locking.holder import is_alive

log = logging.getLogger(__name__)

T = TypeVar("T")


def read_overview(
    access: ClusterAccess, leases: LeaseClient, nodes: Sequence[NodeObject], now: float
) -> Overview:
    """Read the state of etcd, the API servers, CoreDNS and the lock's Lease, concurrently.

    The result also includes the given Nodes. A part that cannot be read becomes an ``Unknown``.
    ``now`` is in seconds since the epoch.
    """
    kube = access.kube
    with ThreadPoolExecutor(max_workers=4) as pool:
        etcd = pool.submit(_try_read, "etcd", lambda: _read_members(access))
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


def read_proxies(cluster: ClusterContext) -> tuple[metalk8s_proxies.Proxies, list[Problem]]:
    """Return the state of MetalK8s's API proxies, and a problem if it cannot be read."""
    proxies = _try_read("the API proxies", lambda: metalk8s_proxies.inspect(cluster))
    if isinstance(proxies, Unknown):
        return metalk8s_proxies.Proxies(), [
            to_problem(f"cannot read the API proxies: {proxies.cause}")
        ]
    return proxies, []


def _try_read(subject: str, read: Callable[[], T]) -> T | Unknown:
    try:
        return read()
    except ExpandError as error:
        log.debug("Cannot read %s for the overview: %s", subject, error.message)
        return Unknown(error.message)


def _read_members(access: ClusterAccess) -> list[Member]:
    if access.etcd is None:
        raise UnreachableError("no Node with the etcd role has an address")
    return access.etcd.members()


def _read_dns(kube: Kube) -> Dns:
    """Read the CoreDNS Deployment and the Pods that it selects."""
    deployment = cast("DeploymentObject | None", kube.deployment(SYSTEM_NAMESPACE, COREDNS))
    if deployment is None:
        raise UnreachableError(f"there is no Deployment {COREDNS} in {SYSTEM_NAMESPACE}")
    spec = deployment.get("spec") or {}
    selector = spec.get("selector") or {}
    labels = selector.get("matchLabels")
    if not labels:
        raise UnreachableError(f"the selector of the Deployment {COREDNS} has no matchLabels")
    label_selector = ",".join(f"{key}={value}" for key, value in labels.items())
    return Dns(deployment, kube.pods(SYSTEM_NAMESPACE, {"labelSelector": label_selector}))

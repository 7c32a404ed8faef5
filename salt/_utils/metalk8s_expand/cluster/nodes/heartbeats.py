"""Read and watch the Leases that kubelets renew in kube-node-lease.

The Ready condition is not enough: it stays True for 40 seconds or more after a kubelet has died.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes.heartbeat_rules import (
    Heartbeat,
    Heartbeats,
    describe_missing_renewal,
    find_overdue,
    find_unrenewed,
    restore_heartbeat,
)
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, drop_managed_fields, explain_forbidden
from metalk8s_expand.platform.kubernetes.metadata import get_name, parse_timestamp
from metalk8s_expand.platform.problems import Problem

log = logging.getLogger(__name__)

LEASES_PATH = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# The kubelet's default Lease duration.
LEASE_DURATION_S = 40.0
# Describes the missing RBAC permission if the API server responds with 403.
PERMISSION = "read the Leases of kubelets, which show whether a Node is Ready now"
# A running kubelet renews its Lease within this time, which is twice its default interval.
RENEWAL_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 1.0
# Listing all Leases is expensive in clusters with at least this many nodes. There, lists are
# polled less often, and up to MAX_SINGLE_READS Leases are read individually instead.
LARGE_CLUSTER_NODES = 500
LARGE_LIST_POLL_INTERVAL_S = 5.0
MAX_SINGLE_READS = 20


def list_heartbeats(kube: Kube) -> dict[str, Heartbeat]:
    """Return the last heartbeat of every kubelet by node name, using one list request.

    Raises UnreachableError with a hint if the master lacks the RBAC permission.
    """
    leases = explain_forbidden(
        PERMISSION, lambda: kube.list_all(LEASES_PATH, slim=drop_managed_fields)
    )
    heartbeats = {}
    for lease in leases:
        heartbeat = _parse_heartbeat(lease)
        if heartbeat:
            heartbeats[get_name(lease)] = heartbeat
    return heartbeats


def get_heartbeat(kube: Kube, name: str) -> dict[str, Heartbeat]:
    """Read one kubelet's Lease and return ``{name: last renewal}``, or ``{}`` without a Lease."""
    lease = explain_forbidden(PERMISSION, lambda: kube.get(f"{LEASES_PATH}/{name}"))
    heartbeat = _parse_heartbeat(lease) if lease else None
    return {name: heartbeat} if heartbeat else {}


def read_renewal(kube: Kube, name: str) -> str:
    """Return the renewTime of a kubelet's Lease, or "" if it has no Lease."""
    heartbeat = get_heartbeat(kube, name).get(name)
    return heartbeat.renewed if heartbeat else ""


def _parse_heartbeat(lease: JsonObject) -> Heartbeat | None:
    """Return the last renewal of a Lease, or None if no kubelet has renewed it yet."""
    spec = lease.get("spec") or {}
    renewed = str(spec.get("renewTime") or "")
    try:
        seconds = parse_timestamp(renewed)
    except ValueError:
        return None
    duration = float(spec.get("leaseDurationSeconds") or LEASE_DURATION_S)
    return Heartbeat(renewed, seconds, duration)


@dataclass(frozen=True)
class HeartbeatWatch:
    """Detects running kubelets by comparing their Leases with an earlier reading."""

    kube: Kube
    # The last renewal of each kubelet's Lease at the time the watch started, by node name.
    baseline: Heartbeats

    def find_problems(self, name: str) -> list[Problem]:
        """Return a message unless the node's kubelet has renewed its Lease since the baseline.

        The baseline is the earlier reading of the Leases that this object was created with.
        """
        current = get_heartbeat(self.kube, name)
        if find_unrenewed(self.baseline, current, [name]):
            return [describe_missing_renewal(name, current)]
        return []

    def find_unrenewed_leases(self, names: Sequence[str]) -> dict[str, Problem]:
        """Return a problem for each node whose Lease was not renewed since the watch started."""
        current: dict[str, Heartbeat] = {}
        if self._should_list(names):
            current = list_heartbeats(self.kube)
        else:
            for name in names:
                current.update(get_heartbeat(self.kube, name))
        unrenewed = find_unrenewed(self.baseline, current, names)
        return {name: describe_missing_renewal(name, current) for name in unrenewed}

    def wait(self, names: Sequence[str], clock: Clock) -> dict[str, Problem]:
        """Wait up to ``RENEWAL_TIMEOUT_S`` for these kubelets to renew their Leases.

        Return a problem for each node whose kubelet has not done so.
        """
        log.debug("waiting for %s kubelets to renew their Leases", len(names))
        pending = {name: describe_missing_renewal(name, self.baseline) for name in names}

        def poll_pending() -> list[Problem]:
            nonlocal pending
            # A Lease that was renewed is not checked again.
            pending = self.find_unrenewed_leases(list(pending))
            return list(pending.values())

        def choose_interval() -> float:
            if self._is_large_cluster() and self._should_list(pending):
                return LARGE_LIST_POLL_INTERVAL_S
            return POLL_INTERVAL_S

        wait = Wait("kubelets to renew their Leases", RENEWAL_TIMEOUT_S, choose_interval)
        try:
            wait_until(wait, poll_pending, clock)
        except DeadlineError:
            log.debug("%s kubelets did not renew their Leases", len(pending))
            return pending
        return {}

    def _is_large_cluster(self) -> bool:
        return len(self.baseline) >= LARGE_CLUSTER_NODES

    def _should_list(self, names: Collection[str]) -> bool:
        """Return whether listing all Leases is cheaper than getting those of ``names`` singly."""
        return not self._is_large_cluster() or len(names) > MAX_SINGLE_READS


def watch_heartbeats(kube: Kube) -> HeartbeatWatch:
    """Read all kubelets' Leases, and return an object that detects which are renewed afterward."""
    return HeartbeatWatch(kube, list_heartbeats(kube))


def watch_kubelet(kube: Kube, name: str, renewed: str | None = None) -> HeartbeatWatch:
    """Return an object that detects whether one kubelet renews its Lease.

    By default, the Lease is read now and only later renewals count. To count renewals since an
    earlier time, pass the result of ``read_renewal`` from that time as ``renewed``. If that is "",
    the kubelet had no Lease, and creating one counts as a renewal.
    """
    if renewed is None:
        return HeartbeatWatch(kube, get_heartbeat(kube, name))
    return HeartbeatWatch(kube, restore_heartbeat(name, renewed))


def find_unresponsive_kubelets(
    kube: Kube, names: Sequence[str], clock: Clock
) -> dict[str, Problem]:
    """Return a problem for each of these nodes whose kubelet has stopped renewing its Lease.

    This takes one request if no kubelet has missed a renewal. Otherwise it waits up to
    ``RENEWAL_TIMEOUT_S`` for the overdue ones.
    """
    watch = watch_heartbeats(kube)
    overdue = find_overdue(watch.baseline, names)
    if not overdue:
        return {}
    return watch.wait(sorted(overdue), clock)

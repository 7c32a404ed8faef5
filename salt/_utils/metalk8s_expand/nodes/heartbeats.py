"""Read and watch the Leases that kubelets renew in kube-node-lease.

The Ready condition is not enough: it stays True for 40 seconds or more after a kubelet has died.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.api import JsonObject
from metalk8s_expand.clients.kubernetes.client import Kube, drop_managed_fields, explain_forbidden
from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.timestamps import parse_timestamp
from metalk8s_expand.errors import DeadlineError
from metalk8s_expand.nodes.heartbeat_rules import (
    Heartbeat,
    Heartbeats,
    describe_missing_renewal,
    find_overdue,
    find_unrenewed,
    restore_heartbeat,
)

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# The duration that a kubelet writes by default.
LEASE_DURATION_S = 40.0
PERMISSION = "read the Leases of kubelets, which show whether a Node is Ready now"
# Seconds within which a live kubelet renews its Lease: twice its usual interval.
RENEWAL_TIMEOUT_S = 20.0
# Seconds between two looks, and between two looks at all Leases of a fleet.
POLL_S = 1.0
FLEET_POLL_S = 5.0
# The most kubelets of a fleet whose Leases are read one by one, and the nodes of a fleet.
MAX_SINGLE_READS = 20
FLEET_SIZE = 500


def list_heartbeats(kube: Kube) -> dict[str, Heartbeat]:
    """Return the last renewal of each kubelet by the name of its Node, in one list request.

    Raises UnreachableError, with its remedy if the role of the master lacks this right.
    """
    leases = explain_forbidden(PERMISSION, lambda: kube.listed(LEASES, slim=drop_managed_fields))
    return {get_name(lease): beat for lease in leases if (beat := _heartbeat(lease))}


def get_heartbeat(kube: Kube, name: str) -> dict[str, Heartbeat]:
    """Return the last renewal of one kubelet by the name of its Node, as ``heartbeats``."""
    lease = explain_forbidden(PERMISSION, lambda: kube.get(f"{LEASES}/{name}"))
    beat = _heartbeat(lease) if lease else None
    return {} if beat is None else {name: beat}


def read_renewal(kube: Kube, name: str) -> str:
    """Return the time at which a kubelet last renewed its Lease; empty if it has none."""
    heartbeat = get_heartbeat(kube, name).get(name)
    return heartbeat.renewed if heartbeat else ""


def _heartbeat(lease: JsonObject) -> Heartbeat | None:
    """Return the renewal that a Lease shows, or None if no kubelet has renewed it yet."""
    spec = lease.get("spec") or {}
    renewed = str(spec.get("renewTime") or "")
    try:
        seconds = parse_timestamp(renewed)
    except ValueError:
        return None
    return Heartbeat(renewed, seconds, float(spec.get("leaseDurationSeconds") or LEASE_DURATION_S))


@dataclass(frozen=True)
class HeartbeatWatch:
    """The first look at the Leases; each later look is compared with it."""

    kube: Kube
    first: Heartbeats

    def problems(self, name: str) -> list[str]:
        """Return a problem unless this kubelet has renewed its Lease since the first look."""
        now = get_heartbeat(self.kube, name)
        silent = find_unrenewed(self.first, now, [name])
        return [describe_missing_renewal(name, now) for name in silent]

    def silent(self, names: Sequence[str]) -> dict[str, str]:
        """Return the problem of each of these kubelets that has not renewed its Lease since."""
        now: dict[str, Heartbeat] = {}
        if self._needs_list(names):
            now = list_heartbeats(self.kube)
        else:
            for name in names:
                now.update(get_heartbeat(self.kube, name))
        silent = find_unrenewed(self.first, now, names)
        return {name: describe_missing_renewal(name, now) for name in silent}

    def wait(self, names: Sequence[str], clock: Clock) -> dict[str, str]:
        """Wait until these kubelets have renewed their Leases, at most ``RENEWAL_S`` seconds.

        Returns the problem of each that has not.
        """
        silent = {name: describe_missing_renewal(name, self.first) for name in names}

        def look() -> list[str]:
            nonlocal silent
            # A kubelet that has renewed its Lease is not asked again.
            silent = self.silent(list(silent))
            return list(silent.values())

        is_fleet = len(self.first) >= FLEET_SIZE

        def pause() -> float:
            return FLEET_POLL_S if is_fleet and self._needs_list(silent) else POLL_S

        try:
            wait_until(
                Wait("kubelets to renew their Leases", RENEWAL_TIMEOUT_S, pause), look, clock
            )
        except DeadlineError:
            return silent
        return {}

    def _needs_list(self, names: Collection[str]) -> bool:
        """Return whether one list costs less than a request for each of these names."""
        return len(self.first) < FLEET_SIZE or len(names) > MAX_SINGLE_READS


def watch_heartbeats(kube: Kube) -> HeartbeatWatch:
    """Return a watch that begins now."""
    return HeartbeatWatch(kube, list_heartbeats(kube))


def watch_kubelet(kube: Kube, name: str, renewed: str | None = None) -> HeartbeatWatch:
    """Return a watch of one kubelet that begins now, or at the renewal ``renewed``.

    An empty ``renewed`` says that it had no Lease: its first one is a renewal.
    """
    if renewed is None:
        return HeartbeatWatch(kube, get_heartbeat(kube, name))
    return HeartbeatWatch(kube, restore_heartbeat(name, renewed))


def find_unresponsive_kubelets(kube: Kube, names: Sequence[str], clock: Clock) -> dict[str, str]:
    """Return the problem of each of these nodes whose kubelet does not renew its Lease.

    One look suffices if no kubelet has missed a renewal. Otherwise the function waits for those
    that have, at most ``RENEWAL_S`` seconds.
    """
    watch = watch_heartbeats(kube)
    late = find_overdue(watch.first, names)
    return watch.wait(sorted(late), clock) if late else {}

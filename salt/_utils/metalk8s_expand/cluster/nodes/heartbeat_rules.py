"""Decide from their Leases which kubelets have stopped sending heartbeats.

A kubelet renews its Lease four times per Lease duration. Renewal times are compared with each
other instead of with the current time, because the clocks of the master and the nodes may differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from metalk8s_expand.platform.problems import Problem, describe_node

# A kubelet has missed a renewal if its Lease trails the newest one by more than this fraction of
# the Lease duration. That is one and a half renewal intervals.
MAX_DELAY_FRACTION = 0.375


@dataclass(frozen=True)
class Heartbeat:
    """The last renewal of a kubelet's Lease."""

    # The Lease's renewTime, exactly as the API returned it.
    renewed: str
    # The same time in seconds since the epoch.
    seconds: float
    # The Lease duration in seconds.
    duration: float


# The last heartbeat of each kubelet, by node name.
Heartbeats = Mapping[str, Heartbeat]


def restore_heartbeat(name: str, renewed: str) -> Heartbeats:
    """Build a ``{name: Heartbeat}`` mapping from a saved renewTime of one kubelet's Lease.

    ``renewed`` is "" if the kubelet had no Lease, and the mapping is then empty. Only the
    ``renewed`` field of the Heartbeat is meaningful, so the result is useful only as the baseline
    for ``find_unrenewed``.
    """
    if not renewed:
        return {}
    return {name: Heartbeat(renewed, seconds=0.0, duration=0.0)}


def find_overdue(heartbeats: Heartbeats, names: Iterable[str]) -> set[str]:
    """Return the nodes whose kubelet has no Lease or has missed a renewal."""
    newest = _find_newest_renewal(heartbeats)
    overdue = set()
    for name in names:
        heartbeat = heartbeats.get(name)
        if not heartbeat or newest - heartbeat.seconds > heartbeat.duration * MAX_DELAY_FRACTION:
            overdue.add(name)
    return overdue


def find_stale(
    heartbeats: Heartbeats, names: Iterable[str], max_age_s: float, now: float
) -> set[str]:
    """Return the nodes whose Lease was last renewed more than ``max_age_s`` seconds ago.

    The age is measured from the newest renewal of any kubelet. If that is later than ``now``, the
    master's time, ``now`` is used instead, because a host's clock may be fast. Nodes without a
    Lease are not returned.
    """
    cutoff = min(now, _find_newest_renewal(heartbeats))
    return {
        name
        for name in names
        if name in heartbeats and cutoff - heartbeats[name].seconds > max_age_s
    }


def find_unrenewed(baseline: Heartbeats, current: Heartbeats, names: Iterable[str]) -> list[str]:
    """Return the nodes whose Lease is missing or has not been renewed since the baseline."""
    unrenewed = []
    for name in names:
        before = baseline.get(name)
        after = current.get(name)
        if after is None or (before is not None and after.renewed == before.renewed):
            unrenewed.append(name)
    return unrenewed


def describe_missing_renewal(name: str, heartbeats: Heartbeats) -> Problem:
    """Return a message that says that a node's kubelet has no Lease or has stopped renewing it."""
    heartbeat = heartbeats.get(name)
    if heartbeat is None:
        message = "is not Ready: its kubelet has no Lease in kube-node-lease"
        return describe_node("kubelet-lease-missing", name, message)
    message = (
        "is not Ready: its kubelet does not renew its Lease in kube-node-lease, last"
        f" at {heartbeat.renewed}"
    )
    return describe_node("kubelet-lease-stale", name, message)


def _find_newest_renewal(heartbeats: Heartbeats) -> float:
    return max((heartbeat.seconds for heartbeat in heartbeats.values()), default=0.0)

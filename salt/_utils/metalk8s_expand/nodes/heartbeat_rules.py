"""Decide from their Leases which kubelets have stopped reporting."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# A kubelet that is this part of the duration behind the newest Lease has missed a renewal.
MISSED = 0.375


@dataclass(frozen=True)
class Heartbeat:
    """The last renewal of a kubelet's Lease.

    ``renewed`` is the time as the API has it, ``seconds`` the same since the epoch. ``duration`` is
    that of the Lease, in seconds.
    """

    renewed: str
    seconds: float
    duration: float


Heartbeats = Mapping[str, Heartbeat]


def restore_heartbeat(name: str, renewed: str) -> Heartbeats:
    """Return the heartbeat of one kubelet from its remembered time, which is empty if it had none.

    Only its time can be compared.
    """
    return {name: Heartbeat(renewed, 0.0, 0.0)} if renewed else {}


def find_overdue(beats: Heartbeats, names: Iterable[str]) -> set[str]:
    """Return the nodes whose kubelet has no Lease, or has missed a renewal."""
    newest = max((beat.seconds for beat in beats.values()), default=0.0)
    return {
        name
        for name in names
        if name not in beats or newest - beats[name].seconds > beats[name].duration * MISSED
    }


def find_stale(beats: Heartbeats, names: Iterable[str], seconds: float, now: float) -> set[str]:
    """Return the nodes whose kubelet has a Lease that is this far behind the newest one.

    The newest counts up to ``now``, the time of the master: the clock of one host may be ahead.
    """
    newest = min(now, max((beat.seconds for beat in beats.values()), default=0.0))
    return {name for name in names if name in beats and newest - beats[name].seconds > seconds}


def find_unrenewed(first: Heartbeats, now: Heartbeats, names: Iterable[str]) -> list[str]:
    """Return the nodes whose kubelet has not renewed its Lease since the first look."""
    return [
        name
        for name in names
        if name not in now or (name in first and now[name].renewed == first[name].renewed)
    ]


def describe_missing_renewal(name: str, beats: Heartbeats) -> str:
    beat = beats.get(name)
    if beat is None:
        return f"Node {name} is not Ready: its kubelet has no Lease in kube-node-lease"
    return (
        f"Node {name} is not Ready: its kubelet does not renew its Lease in kube-node-lease, last"
        f" at {beat.renewed}"
    )

"""The Lease that one run holds at a time, and those that kubelets renew in kube-node-lease.

The Ready condition of a dead host is True for long: the API keeps the last status that a kubelet
has reported for 40 seconds or more after its end.
"""

from __future__ import annotations

import os
import platform
import pwd
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.api import JsonObject, KubeApi
from metalk8s_expand.clients.kubernetes.objects import (
    Kube,
    allowed,
    drop_managed_fields,
    parse_timestamp,
)
from metalk8s_expand.domain.node import health
from metalk8s_expand.domain.node.health import Heartbeat, Heartbeats
from metalk8s_expand.domain.node.spec import name_of
from metalk8s_expand.domain.runs.lease_rules import (
    NAME,
    NAMESPACE,
    Lease,
    LeaseHolder,
    RenewalWatch,
)
from metalk8s_expand.errors import DeadlineError

# A single look compares the clocks of two hosts. So it takes a holder for dead only after this
# number of lease durations without a renewal.
SILENT_TERMS = 3
# The ID of a run is the UTC time of its start. IDs of several masters increase together as long as
# their clocks differ by less than this time.
RUN_FORMAT = "%Y%m%d%H%M%S"
SAME_CLOCK_S = 3600.0
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# The duration that a kubelet writes by default.
DURATION_S = 40.0
RIGHT = "read the Leases of kubelets, which show whether a Node is Ready now"
# Seconds within which a live kubelet renews its Lease: twice its usual interval.
RENEWAL_S = 20.0
# Seconds between two looks, and between two looks at all Leases of a fleet.
POLL_S, FLEET_POLL_S = 1.0, 5.0
# The most kubelets of a fleet whose Leases are read one by one, and the nodes of a fleet.
FEW, FLEET = 20, 500


class Leases:
    """The Lease that one run holds at a time.

    Every write is a compare-and-swap. It raises ConflictError when another process wrote first.
    """

    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._all = f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases"
        self._one = f"{self._all}/{NAME}"

    def get(self) -> JsonObject | None:
        """Return the current Lease: without a resourceVersion the API reads from etcd's quorum."""
        return self._kube.request("GET", self._one)

    def create(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Create the Lease if it does not exist."""
        return self._kube.request("POST", self._all, body)

    def update(self, body: Mapping[str, Any]) -> JsonObject | None:
        """Replace only the version that ``body`` names. Return None when the Lease was deleted."""
        return self._kube.request("PUT", self._one, body)


def claim(run: str, doing: str) -> LeaseHolder:
    """Return the description of this process as a lease holder.

    The identity is unique: a later process with the same PID gets another one. The user, and the
    one that called sudo, are for display only.
    """
    host = platform.node()
    identity = f"{host}_{os.getpid()}_{secrets.token_hex(4)}"
    try:
        user = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        user = str(os.getuid())
    if before := os.environ.get("SUDO_USER"):
        user += f" (sudo by {before})"
    return LeaseHolder(identity, host, user, run, doing, _process(os.getpid()))


def is_alive(lease: Lease | None, now: float) -> bool:
    """Return whether a run holds the Lease and renews it, as far as a single look shows.

    ``now`` is this host's time in seconds since the epoch.
    """
    if lease is None or not lease.holder or has_ended(lease.process):
        return False
    return lease.renewed >= stamp(now - SILENT_TERMS * lease.duration)


class HolderWatch:
    """Several looks at one Lease, which prove the end of its holder without any other clock."""

    def __init__(self) -> None:
        self._watch = RenewalWatch()

    def is_gone(self, lease: Lease, moment: float, identity: str = "") -> bool:
        """Return whether no other process than ``identity`` holds the Lease that was read now.

        ``moment`` is the time of this host's monotonic clock.
        """
        self._watch = self._watch.saw(lease, moment)
        return has_ended(lease.process) or self._watch.may_take(lease, identity, moment)


def has_ended(process: str) -> bool:
    """Return whether the process that a claim names has ended.

    The result is False for a process that is not visible from here.
    """
    *place, pid, _ = process.split("/") if process.count("/") == 3 else ("", "", "", "")
    return bool(process) and place == _place() and pid.isdigit() and _process(int(pid)) != process


def _process(pid: int) -> str:
    """Return boot ID, PID namespace, PID and start time of a running process, joined by ``/``.

    No two processes have the same value. It is empty when the process does not run.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    # The program name in parentheses may contain any character.
    fields, place = stat.rpartition(")")[2].split(), _place()
    return "/".join([*place, str(pid), fields[19]]) if all(place) and fields[0] not in "ZX" else ""


def _place() -> list[str]:
    """Return this boot ID and PID namespace; processes outside them are not visible from here."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
        return [boot, str(os.stat("/proc/self/ns/pid").st_ino)]
    except OSError:
        return ["", ""]


def run_id(now: float) -> str:
    return datetime.fromtimestamp(now, timezone.utc).strftime(RUN_FORMAT)


def next_run(lease: Lease | None, now: float) -> str:
    """Return the ID of the next holder's run, which is greater than that of the last one.

    Reports and snapshots have the ID in their names, and several runs may start in one second.
    """
    try:
        started = datetime.strptime(f"{lease.run if lease else ''}+0000", f"{RUN_FORMAT}%z")
    except ValueError:
        return run_id(now)
    following = started.timestamp() + 1
    return run_id(following if 0 <= following - now < SAME_CLOCK_S else now)


def stamp(now: float) -> str:
    """Return seconds since the epoch as the API's MicroTime."""
    return datetime.fromtimestamp(now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def node_heartbeats(kube: Kube) -> dict[str, Heartbeat]:
    """Return the last renewal of each kubelet by the name of its Node, in one list request.

    Raises UnreachableError, with its remedy if the role of the master lacks this right.
    """
    leases = allowed(RIGHT, lambda: kube.listed(LEASES, slim=drop_managed_fields))
    return {name_of(lease): beat for lease in leases if (beat := _heartbeat(lease))}


def node_heartbeat(kube: Kube, name: str) -> dict[str, Heartbeat]:
    """Return the last renewal of one kubelet by the name of its Node, as ``heartbeats``."""
    lease = allowed(RIGHT, lambda: kube.get(f"{LEASES}/{name}"))
    beat = _heartbeat(lease) if lease else None
    return {} if beat is None else {name: beat}


def read_renewal(kube: Kube, name: str) -> str:
    """Return the time at which a kubelet last renewed its Lease; empty if it has none."""
    heartbeat = node_heartbeat(kube, name).get(name)
    return heartbeat.renewed if heartbeat else ""


def _heartbeat(lease: JsonObject) -> Heartbeat | None:
    """Return the renewal that a Lease shows, or None if no kubelet has renewed it yet."""
    spec = lease.get("spec") or {}
    renewed = str(spec.get("renewTime") or "")
    try:
        seconds = parse_timestamp(renewed)
    except ValueError:
        return None
    return Heartbeat(renewed, seconds, float(spec.get("leaseDurationSeconds") or DURATION_S))


@dataclass(frozen=True)
class HeartbeatWatch:
    """The first look at the Leases; each later look is compared with it."""

    kube: Kube
    first: Heartbeats

    def problems(self, name: str) -> list[str]:
        """Return a problem unless this kubelet has renewed its Lease since the first look."""
        now = node_heartbeat(self.kube, name)
        silent = health.unrenewed(self.first, now, [name])
        return [health.problem(name, now) for name in silent]

    def silent(self, names: Sequence[str]) -> dict[str, str]:
        """Return the problem of each of these kubelets that has not renewed its Lease since."""
        now: dict[str, Heartbeat] = {}
        if self._needs_list(names):
            now = node_heartbeats(self.kube)
        else:
            for name in names:
                now.update(node_heartbeat(self.kube, name))
        silent = health.unrenewed(self.first, now, names)
        return {name: health.problem(name, now) for name in silent}

    def wait(self, names: Sequence[str], clock: Clock) -> dict[str, str]:
        """Wait until these kubelets have renewed their Leases, at most ``RENEWAL_S`` seconds.

        Returns the problem of each that has not.
        """
        silent = {name: health.problem(name, self.first) for name in names}

        def look() -> list[str]:
            nonlocal silent
            # A kubelet that has renewed its Lease is not asked again.
            silent = self.silent(list(silent))
            return list(silent.values())

        is_fleet = len(self.first) >= FLEET

        def pause() -> float:
            return FLEET_POLL_S if is_fleet and self._needs_list(silent) else POLL_S

        try:
            wait_until(Wait("kubelets to renew their Leases", RENEWAL_S, pause), look, clock)
        except DeadlineError:
            return silent
        return {}

    def _needs_list(self, names: Collection[str]) -> bool:
        """Return whether one list costs less than a request for each of these names."""
        return len(self.first) < FLEET or len(names) > FEW


def watch_heartbeats(kube: Kube) -> HeartbeatWatch:
    """Return a watch that begins now."""
    return HeartbeatWatch(kube, node_heartbeats(kube))


def watch_kubelet(kube: Kube, name: str, renewed: str | None = None) -> HeartbeatWatch:
    """Return a watch of one kubelet that begins now, or at the renewal ``renewed``.

    An empty ``renewed`` says that it had no Lease: its first one is a renewal.
    """
    if renewed is None:
        return HeartbeatWatch(kube, node_heartbeat(kube, name))
    return HeartbeatWatch(kube, health.remembered(name, renewed))


def silent_kubelets(kube: Kube, names: Sequence[str], clock: Clock) -> dict[str, str]:
    """Return the problem of each of these nodes whose kubelet does not renew its Lease.

    One look suffices if no kubelet has missed a renewal. Otherwise the function waits for those
    that have, at most ``RENEWAL_S`` seconds.
    """
    watch = watch_heartbeats(kube)
    late = health.late(watch.first, names)
    return watch.wait(sorted(late), clock) if late else {}

"""Find out whether kubelets are alive, by watching the Leases that they renew.

The Ready condition is not enough: it stays True for 40 seconds or more after a kubelet has died,
and a live kubelet reports False when its container runtime fails. The proof of life is a change of
the Lease's renewTime. Its value means nothing, because the node's clock may be wrong.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.platform.clock import Clock, Pending, Task, Wait, retry, wait_until
from metalk8s_expand.platform.errors import DeadlineError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import get_name, parse_timestamp
from metalk8s_expand.platform.messages import Notice, describe_node, to_notice

LEASES_PATH = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
PERMISSION = "read the Leases of kubelets, which show whether a Node is Ready now"
# The kubelet's default.
LEASE_DURATION_S = 40.0
# A kubelet renews its Lease four times per duration, so it is late after one and a half intervals.
MAX_AGE_FRACTION = 0.375
# The API server's times are whole seconds.
TIME_RESOLUTION_S = 1.0
# A running kubelet renews its Lease within this time, which is twice its default interval.
RENEWAL_TIMEOUT_S = 20.0
POLL_INTERVAL_S = 1.0
# Listing all Leases is expensive in clusters with at least this many nodes. There, lists are
# polled less often, and up to MAX_SINGLE_READS Leases are read individually instead.
LARGE_CLUSTER_NODES = 500
LARGE_LIST_POLL_INTERVAL_S = 5.0
MAX_SINGLE_READS = 20


class Heartbeat(NamedTuple):
    """The last renewal of a kubelet's Lease."""

    # The Lease's renewTime, exactly as the API returned it.
    renewed: str
    # When an API server stored that, by its own clock. 0 if it has not recorded the time.
    stored_at: float = 0.0
    duration: float = LEASE_DURATION_S


# By node name. A kubelet without a Lease has no entry.
Heartbeats = Mapping[str, Heartbeat]


def read_heartbeats(kube: Kube, names: Collection[str] | None = None) -> dict[str, Heartbeat]:
    """Read the Leases of these kubelets with one request each, or else list those of all."""
    heartbeats = {}

    def extract(lease: JsonObject) -> None:
        # The managedFields are most of a Lease, so they are not kept for thousands of nodes.
        entries = lease["metadata"].pop("managedFields", None) or ()
        spec = lease.get("spec") or {}
        duration = spec.get("leaseDurationSeconds") or LEASE_DURATION_S
        if renewed := spec.get("renewTime"):
            heartbeats[get_name(lease)] = Heartbeat(renewed, _find_stored_time(entries), duration)

    def read() -> None:
        if names is None:
            kube.list_all(LEASES_PATH, slim=extract)
        for name in names or ():
            if lease := kube.get(f"{LEASES_PATH}/{name}"):
                extract(lease)

    explain_forbidden(PERMISSION, read)
    return heartbeats


def _find_stored_time(entries: Iterable[JsonObject]) -> float:
    for entry in entries:
        if "f:renewTime" in (entry.get("fieldsV1") or {}).get("f:spec", ()):
            # A client can overwrite its entry, for example with the year 0.
            with suppress(ValueError):
                return parse_timestamp(entry.get("time") or "")
    return 0.0


def read_renewal(kube: Kube, name: str) -> str:
    """Return the renewTime of a kubelet's Lease, or "" if it has no Lease."""
    return read_heartbeats(kube, [name]).get(name, Heartbeat("")).renewed


@dataclass(frozen=True)
class HeartbeatWatch:
    """Reports the kubelets that have not renewed their Leases since an earlier reading."""

    kube: Kube
    baseline: Heartbeats

    def find_silent(self, names: Collection[str]) -> dict[str, Notice]:
        current = read_heartbeats(self.kube, None if _should_list(self.baseline, names) else names)
        return _compare(self.baseline, current, names)

    def find_problems(self, name: str) -> list[Notice]:
        return list(self.find_silent([name]).values())


def watch_heartbeats(kube: Kube) -> HeartbeatWatch:
    return HeartbeatWatch(kube, read_heartbeats(kube))


def watch_kubelet(kube: Kube, name: str, renewed: str | None = None) -> HeartbeatWatch:
    """Watch one kubelet from now on, or since ``read_renewal`` returned ``renewed``."""
    if renewed is None:
        renewed = read_renewal(kube, name)
    return HeartbeatWatch(kube, {name: Heartbeat(renewed)})


def find_unresponsive_kubelets(kube: Kube, names: Iterable[str], clock: Clock) -> dict[str, Notice]:
    """Return the kubelets that have stopped renewing. Only one that looks late is waited for.

    So this misses a kubelet that has only just died. Whatever needs proof watches for a renewal.
    """
    watch = watch_heartbeats(kube)
    baseline = watch.baseline
    silent = _compare(baseline, baseline, _find_late(baseline, names, kube.read_server_time()))

    def poll() -> list[Notice]:
        nonlocal silent
        silent = watch.find_silent(silent)
        return list(silent.values())

    def choose_interval() -> float:
        is_expensive = len(baseline) >= LARGE_CLUSTER_NODES and _should_list(baseline, silent)
        return LARGE_LIST_POLL_INTERVAL_S if is_expensive else POLL_INTERVAL_S

    wait = Wait("kubelets to renew their Leases", RENEWAL_TIMEOUT_S, choose_interval)
    with suppress(DeadlineError):
        wait_until(wait, poll, clock)
    return silent


def _find_late(heartbeats: Heartbeats, names: Iterable[str], server_time: float) -> list[str]:
    """Return the nodes whose last renewal is not known to be recent.

    Each API server stamps a renewal by its own clock. A slow one only causes a wait. A fast one
    would hide a death, so ages count from the latest time that any has shown, and a time that the
    responding server has yet to reach proves nothing.
    """
    latest = max([server_time, *(each.stored_at for each in heartbeats.values())])
    recent = {
        name
        for name, (_, stored_at, duration) in heartbeats.items()
        if stored_at and latest - stored_at <= duration * MAX_AGE_FRACTION
        if stored_at <= server_time + TIME_RESOLUTION_S
    }
    return sorted(set(names) - recent)


def find_stale(
    heartbeats: Heartbeats, names: Iterable[str], max_age_s: float, now: float
) -> set[str]:
    """Return the nodes that are known not to have renewed their Lease for ``max_age_s``."""
    # Either this host's clock or that of an API server may be fast.
    times = {name: each.stored_at for name, each in heartbeats.items() if each.stored_at}
    cutoff = min(now, max(times.values(), default=0.0)) - max_age_s
    return {name for name in names if name in times and times[name] < cutoff}


def _should_list(baseline: Heartbeats, names: Collection[str]) -> bool:
    return len(names) > (MAX_SINGLE_READS if len(baseline) >= LARGE_CLUSTER_NODES else 1)


def _compare(baseline: Heartbeats, current: Heartbeats, names: Iterable[str]) -> dict[str, Notice]:
    problems = {}
    for name in names:
        if name not in current:
            message = "is not Ready: its kubelet has no Lease in kube-node-lease"
            problems[name] = describe_node("kubelet-lease-missing", name, message)
        elif name in baseline and (last := baseline[name].renewed) == current[name].renewed:
            message = f"is not Ready: its kubelet does not renew its Lease, last at {last}"
            problems[name] = describe_node("kubelet-lease-stale", name, message)
    return problems


class KubeletMonitor:
    """Measures for how long one kubelet has certainly been silent.

    A removal acts on that verdict. So unlike a ``HeartbeatWatch``, for which a failed request is
    only a lack of proof, it does not count the time in which the API may have been down.
    """

    def __init__(self, kube: Kube, name: str, clock: Clock) -> None:
        self._kube = kube
        self._name = name
        self._clock = clock
        self._last_poll = -math.inf
        self._unchanged_since = 0.0
        self._is_ready = False
        self._first_renewal: str | None = None
        # The Lease's renewal time at the last poll; empty if there was none.
        self.last_renewal = ""

    def poll(self) -> None:
        """Read the kubelet's Lease and its Node once."""
        try:
            renewal = read_renewal(self._kube, self._name)
            node = self._kube.node(self._name)
        except UnreachableError:
            # This request failed, so the kubelet may not have reached the API either. Restart the
            # timeout.
            self._last_poll = -math.inf
            raise
        self._is_ready = node is not None and health.is_ready(node)
        now = self._clock.monotonic()
        # A long gap may have been an outage of the API server, in which no kubelet could renew.
        if renewal != self.last_renewal or now - self._last_poll > RENEWAL_TIMEOUT_S:
            self._unchanged_since = now
        if self._first_renewal is None:
            self._first_renewal = renewal
        self.last_renewal = renewal
        self._last_poll = now

    @property
    def has_renewed(self) -> bool:
        """Whether the Lease has changed since the first poll."""
        return self.last_renewal not in ("", self._first_renewal)

    def is_dead(self) -> bool:
        """Poll once, and return whether the kubelet counts as dead.

        It does once the polls have seen no renewal for ``RENEWAL_TIMEOUT_S``, or for
        ``LEASE_DURATION_S`` if the Node is still Ready. A kubelet without a Lease counts as dead
        immediately, unless its Node is Ready.
        """
        self.poll()
        if not self.last_renewal and not self._is_ready:
            return True
        # If the Node is still Ready, wait as long as Kubernetes' node controller would.
        timeout = LEASE_DURATION_S if self._is_ready else RENEWAL_TIMEOUT_S
        return self._last_poll - self._unchanged_since >= timeout

    def wait_for_renewal(self) -> Task[bool]:
        """Return True once the Lease differs from the first poll, or False if the kubelet is dead.

        Requests that fail with a temporary error are retried.
        """

        def attempt() -> bool | Pending:
            is_dead = self.is_dead()
            if self.has_renewed or is_dead:
                return self.has_renewed
            # Only gaps between the polls can leave the result undecided until the timeout.
            return Pending([to_notice("the API server is slow")])

        timeout = 5 * LEASE_DURATION_S
        wait = Wait(
            "the Lease of its kubelet",
            timeout,
            POLL_INTERVAL_S,
            node=self._name,
            code="kubelet-state-unknown",
        )
        return (yield from retry(wait, attempt, self._clock))

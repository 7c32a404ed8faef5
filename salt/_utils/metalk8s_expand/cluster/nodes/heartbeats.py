"""Find out whether kubelets are alive, by watching the Leases that they renew.

The Ready condition is not enough: it stays True for 40 seconds or more after a kubelet has died,
and a live kubelet reports False when its container runtime fails. ``health.is_renewal`` is the
proof of life.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.health import LEASE_DURATION_S, Heartbeat, Heartbeats
from metalk8s_expand.platform.clock import Clock, Pending, Task, Wait, retry, wait_until
from metalk8s_expand.platform.errors import DeadlineError, UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, drop_managed_fields, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import get_name, parse_timestamp
from metalk8s_expand.platform.messages import Notice, to_notice

log = logging.getLogger(__name__)


LEASES_PATH = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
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


def read_heartbeats(kube: Kube, names: Collection[str] | None = None) -> dict[str, Heartbeat]:
    """Read the Leases of these kubelets with one request each, or else list those of all."""

    def read() -> dict[str, JsonObject | None]:
        if names is not None:
            return {name: kube.get(f"{LEASES_PATH}/{name}") for name in names}
        leases = kube.list_all(LEASES_PATH, slim=drop_managed_fields)
        return {get_name(lease): lease for lease in leases}

    heartbeats = {}
    for name, lease in explain_forbidden(PERMISSION, read).items():
        spec = (lease or {}).get("spec") or {}
        renewed = str(spec.get("renewTime") or "")
        duration = float(spec.get("leaseDurationSeconds") or LEASE_DURATION_S)
        # A Lease that no kubelet has renewed yet has no time.
        with suppress(ValueError):
            heartbeats[name] = Heartbeat(renewed, parse_timestamp(renewed), duration)
    return heartbeats


def read_renewal(kube: Kube, name: str) -> str:
    """Return the renewTime of a kubelet's Lease, or "" if it has no Lease."""
    heartbeat = read_heartbeats(kube, [name]).get(name)
    return heartbeat.renewed if heartbeat else ""


@dataclass(frozen=True)
class HeartbeatWatch:
    """Reports the kubelets that have not renewed their Leases since an earlier reading."""

    kube: Kube
    baseline: Heartbeats

    def find_silent(self, names: Collection[str]) -> dict[str, Notice]:
        current = read_heartbeats(self.kube, None if self._should_list(names) else names)
        return health.find_silent_kubelets(self.baseline, current, names)

    def find_problems(self, name: str) -> list[Notice]:
        return list(self.find_silent([name]).values())

    def wait(self, names: Sequence[str], clock: Clock) -> dict[str, Notice]:
        """Return the kubelets that are still silent after ``RENEWAL_TIMEOUT_S``."""
        log.debug("waiting for %s kubelets to renew their Leases", len(names))
        silent = health.find_silent_kubelets(self.baseline, self.baseline, names)

        def poll() -> list[Notice]:
            nonlocal silent
            silent = self.find_silent(silent)
            return list(silent.values())

        def choose_interval() -> float:
            is_expensive = self._is_large_cluster and self._should_list(silent)
            return LARGE_LIST_POLL_INTERVAL_S if is_expensive else POLL_INTERVAL_S

        wait = Wait("kubelets to renew their Leases", RENEWAL_TIMEOUT_S, choose_interval)
        with suppress(DeadlineError):
            wait_until(wait, poll, clock)
        log.debug("%s kubelets did not renew their Leases", len(silent))
        return silent

    @property
    def _is_large_cluster(self) -> bool:
        return len(self.baseline) >= LARGE_CLUSTER_NODES

    def _should_list(self, names: Collection[str]) -> bool:
        return len(names) > (MAX_SINGLE_READS if self._is_large_cluster else 1)


def watch_heartbeats(kube: Kube) -> HeartbeatWatch:
    return HeartbeatWatch(kube, read_heartbeats(kube))


def watch_kubelet(kube: Kube, name: str, renewed: str | None = None) -> HeartbeatWatch:
    """Watch one kubelet from now on, or since ``read_renewal`` returned ``renewed``."""
    if renewed is None:
        renewed = read_renewal(kube, name)
    return HeartbeatWatch(kube, {name: Heartbeat(renewed)})


def find_unresponsive_kubelets(kube: Kube, names: Sequence[str], clock: Clock) -> dict[str, Notice]:
    """Return the kubelets that have stopped renewing. Only an overdue one is waited for."""
    watch = watch_heartbeats(kube)
    overdue = health.find_overdue(watch.baseline, names)
    return watch.wait(sorted(overdue), clock) if overdue else {}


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
        return health.is_renewal(self._first_renewal or "", self.last_renewal)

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

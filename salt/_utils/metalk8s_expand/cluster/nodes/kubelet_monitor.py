"""Decide when a kubelet counts as dead."""

from __future__ import annotations

import math

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.health import LEASE_DURATION_S
from metalk8s_expand.cluster.nodes.heartbeats import (
    POLL_INTERVAL_S,
    RENEWAL_TIMEOUT_S,
    read_renewal,
)
from metalk8s_expand.platform.clock import Clock, Pending, Task, Wait, retry
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.problems import to_problem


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
            return Pending([to_problem("the API server is slow")])

        timeout = 5 * LEASE_DURATION_S
        wait = Wait(
            "the Lease of its kubelet",
            timeout,
            POLL_INTERVAL_S,
            node=self._name,
            code="kubelet-state-unknown",
        )
        return (yield from retry(wait, attempt, self._clock))

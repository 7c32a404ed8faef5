"""The Lease of a run in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import LeaseClient
from metalk8s_expand.platform.kubernetes.objects import LEASE_NAME, LEASE_NAMESPACE
from metalk8s_expand.runs.locking.lock import Lock, acquire
from metalk8s_expand.runs.locking.rules import LeaseHolder
from tests.fakes.clock import FakeClock
from tests.fakes.kube import DOWN, FakeKube
from tests.timing import eventually

LEASES = f"/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases"


class FakeLeases(LeaseClient):
    """The Lease of a run on a fake API server of its own.

    ``before`` and ``after`` run around each write and may raise. While ``down`` is set, every
    request fails.
    """

    def __init__(self) -> None:
        self.kube = FakeKube()
        super().__init__(self.kube)
        self.before: Callable[[], None] = lambda: None
        self.after: Callable[[], None] = lambda: None
        self.down = False
        self.kube.fail = self._fail_if_down
        self.kube.meddle = lambda kube: self.before()
        self.kube.after = self._run_after_hook

    @property
    def stored(self) -> dict[str, Any] | None:
        """The stored Lease itself."""
        return self.kube.objects[LEASES].get(LEASE_NAME)

    def delete(self) -> None:
        """Delete the Lease, as an operator may do."""
        del self.kube.objects[LEASES][LEASE_NAME]

    @property
    def writes(self) -> int:
        return len(self.kube.writes)

    def note(self) -> None:
        """Change a label of the Lease, as a client other than the holder may do."""
        assert self.stored is not None
        metadata = self.stored["metadata"]
        metadata["labels"] = {"noted": metadata["resourceVersion"]}
        self.kube.changed(self.stored)

    @property
    def holder(self) -> str:
        return str(((self.stored or {}).get("spec") or {}).get("holderIdentity") or "")

    def _fail_if_down(self, request: str) -> None:
        if self.down:
            raise DOWN

    def _run_after_hook(self) -> None:
        self.after()


def who(name: str) -> LeaseHolder:
    return LeaseHolder(name, f"host-of-{name}", "root", f"run-of-{name}", "expand")


def hold(leases: FakeLeases, clock: Clock, name: str = "a", wait_s: float = 0.0) -> Lock:
    return acquire(leases, who(name), wait_s, clock=clock)


def outlast_lease(leases: FakeLeases, clock: FakeClock) -> None:
    """Block for longer than the Lease lasts, and fail unless another thread renews it meanwhile.

    The clock stands still until each renewal is written, so a slow thread cannot lose the Lease.
    """
    assert leases.stored is not None
    duration = leases.stored["spec"]["leaseDurationSeconds"]
    for _ in range(3):
        writes = leases.writes
        clock.sleep(0.4 * duration)
        eventually("the Lease is renewed", lambda before=writes: leases.writes > before)

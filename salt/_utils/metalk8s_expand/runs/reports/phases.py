"""Record the phases of a run: work on the cluster as a whole, as opposed to a node's steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypedDict

from metalk8s_expand.platform.enums import StrEnum


class PhaseName(StrEnum):
    """The names of the phases in the JSON report. They are part of the public interface."""

    # For the lock, and for the jobs of earlier runs.
    WAITING = "waiting"
    PLANNING = "planning"
    SNAPSHOT = "snapshot"
    SALT_SSH = "salt_ssh"
    CANARY = "canary"
    COREDNS = "coredns"
    PROXIES = "proxies"
    REFERENCES = "references"
    FINAL_CHECKS = "final_checks"


PHASE_LABELS: dict[str, str] = {
    PhaseName.WAITING: "wait for earlier runs",
    PhaseName.PLANNING: "planning",
    PhaseName.SNAPSHOT: "etcd snapshot",
    PhaseName.SALT_SSH: "salt-ssh setup",
    PhaseName.CANARY: "canary check",
    PhaseName.COREDNS: "CoreDNS restart",
    PhaseName.PROXIES: "API proxy updates",
    PhaseName.REFERENCES: "references to the node",
    PhaseName.FINAL_CHECKS: "final checks",
}

# Every run passes through these phases, but they often have nothing to do. They are only recorded
# if they take noticeable time.
_OFTEN_IDLE = (PhaseName.WAITING, PhaseName.SALT_SSH, PhaseName.PROXIES, PhaseName.REFERENCES)
MIN_NOTICEABLE_S = 1.0


class PhaseData(TypedDict):
    # A value of ``PhaseName``. The same name may occur more than once.
    name: str
    started: float
    elapsed: float


class PhaseLog:
    """The phases that a run has been through. ``now`` returns the seconds since the epoch."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._phases: list[PhaseData] = []

    def record(self, name: PhaseName, started: float) -> None:
        """Record a phase that has just finished."""
        # The system's time may have been set back in the meantime.
        elapsed = max(0.0, self._now() - started)
        if name in _OFTEN_IDLE and elapsed < MIN_NOTICEABLE_S:
            return
        self._phases.append({"name": name.value, "started": started, "elapsed": round(elapsed, 3)})

    @contextmanager
    def measure(self, name: PhaseName) -> Iterator[None]:
        """Record a ``with`` block as a phase, even if it fails."""
        started = self._now()
        try:
            yield
        finally:
            self.record(name, started)

    def as_list(self) -> list[PhaseData]:
        return sorted(self._phases, key=lambda phase: phase["started"])

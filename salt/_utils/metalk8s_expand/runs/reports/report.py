"""The report of a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class StepResult:
    """One finished step; ``started`` is in seconds since the epoch, ``elapsed`` in seconds."""

    name: str
    started: float
    elapsed: float
    ok: bool
    detail: str = ""

    def as_dict(self) -> dict[str, Any]:
        return {**self.__dict__, "name": str(self.name), "elapsed": round(self.elapsed, 3)}


@dataclass(frozen=True)
class NodeReport:
    """The result of one node.

    ``error`` is an ``ExpandError.as_dict()``. ``skipped`` is the reason why nothing was done. For a
    failed node, ``undone`` lists the changes that were rolled back, and ``state`` is its state now.
    """

    name: str
    steps: tuple[StepResult, ...] = ()
    ok: bool = True
    error: Mapping[str, Any] | None = None
    skipped: str | None = None
    undone: tuple[str, ...] = ()
    state: str | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "ok": self.ok,
            "skipped": self.skipped,
            "steps": [step.as_dict() for step in self.steps],
            "error": None if self.error is None else dict(self.error),
            "undone": list(self.undone),
            "state": self.state,
        }


@dataclass(frozen=True)
class Report:
    """The report of a whole run.

    ``retcode`` is salt-run's exit code. ``snapshot`` describes the snapshot of etcd from before the
    first membership change.
    """

    id: str
    nodes: tuple[NodeReport, ...]
    started: float
    elapsed: float
    ok: bool
    retcode: int = 0
    notes: tuple[str, ...] = ()
    snapshot: Mapping[str, Any] | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "ok": self.ok,
            "retcode": self.retcode,
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "nodes": [node.as_dict() for node in self.nodes],
            "notes": list(self.notes),
            "snapshot": None if self.snapshot is None else dict(self.snapshot),
        }

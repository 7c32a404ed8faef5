"""The results of adding or removing nodes: for each step, for each node and for the whole run.

The keys of their JSON form are part of the public interface. Times are in seconds, and ``started``
counts from the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.platform.errors import ErrorData, ExpandError
from metalk8s_expand.platform.hints import Hint, Message, Text, serialize_commands
from metalk8s_expand.platform.problems import Problem, serialize_details, serialize_texts


def build_skip_note(node: str, reason: Text) -> Problem:
    return Problem("node-skipped", Hint("was skipped: ", reason), node, prefix=f"{node} ")


@dataclass(frozen=True)
class StepResult:
    """A finished step of a node, or one Salt state of a step, which is named "STEP: STATE"."""

    name: str
    started: float
    elapsed: float
    ok: bool
    detail: str | Message = ""

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": str(self.name),
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "ok": self.ok,
            "detail": str(self.detail),
        }


@dataclass(frozen=True)
class NodeReport:
    name: str
    # Each step follows its Salt states.
    steps: tuple[StepResult, ...] = ()
    ok: bool = True
    error: ErrorData | None = None
    # Why the node was skipped.
    skipped: Text | None = None
    # The changes that were rolled back after a failure.
    undone: tuple[Text, ...] = ()
    # The state in which a failed node was left.
    state: Text | None = None
    planned_steps: tuple[str, ...] = ()

    def as_dict(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "ok": self.ok,
            "skipped": None if self.skipped is None else str(self.skipped),
            "steps": [step.as_dict() for step in self.steps],
            "planned_steps": list(self.planned_steps),
            "error": None if self.error is None else self.error.copy(),
            "undone": [str(change) for change in self.undone],
            "state": None if self.state is None else str(self.state),
            "commands": serialize_commands(self.skipped, *self.undone, self.state),
        }


@dataclass(frozen=True)
class Report:
    # The run ID.
    id: str
    nodes: tuple[NodeReport, ...]
    started: float
    elapsed: float
    ok: bool
    # The exit code of ``salt-run``.
    retcode: int = 0
    notes: tuple[Problem, ...] = ()
    # The etcd snapshot taken before the first membership change.
    snapshot: Mapping[str, Any] | None = None
    # Why the run has failed, unless the error of a node says that.
    error: ExpandError | None = None

    def as_dict(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "ok": self.ok,
            "retcode": self.retcode,
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "nodes": [node.as_dict() for node in self.nodes],
            "notes": serialize_texts(self.notes),
            "note_details": serialize_details(self.notes),
            "snapshot": None if self.snapshot is None else dict(self.snapshot),
        }

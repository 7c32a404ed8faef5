"""The results of adding or removing nodes: for each step, for each node and for the whole run.

See ``schema`` for their JSON form.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ErrorData, ExpandError, StoppedError
from metalk8s_expand.platform.hints import Hint, Message, Text, serialize_commands
from metalk8s_expand.platform.problems import Problem, serialize_details, serialize_texts
from metalk8s_expand.runs.reports.schema import (
    SKIPPED_CODE,
    NodeData,
    ReportData,
    SnapshotData,
    StepData,
)


class RunOutcome(StrEnum):
    """How a run ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    STOPPED = "stopped"


def classify_run(ok: bool, retcode: int | None) -> RunOutcome:
    """Return the outcome of a run from the fields of its report."""
    if ok:
        return RunOutcome.SUCCEEDED
    if retcode == StoppedError.retcode:
        return RunOutcome.STOPPED
    return RunOutcome.FAILED


def build_skip_note(node: str, reason: Text) -> Problem:
    """Return the note that a report contains for a skipped node."""
    return Problem(SKIPPED_CODE, Hint("was skipped: ", reason), node, prefix=f"{node} ")


@dataclass(frozen=True)
class StepResult:
    """The timing and outcome of one finished step of a node, such as ``deploy``."""

    name: str
    # In seconds since the epoch.
    started: float
    # In seconds.
    elapsed: float
    ok: bool
    detail: str | Message = ""

    def as_dict(self) -> StepData:
        return {
            "name": str(self.name),
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "ok": self.ok,
            "detail": str(self.detail),
        }


@dataclass(frozen=True)
class NodeReport:
    """The result of adding or removing one node: its steps, and why it failed or was skipped."""

    name: str
    steps: tuple[StepResult, ...] = ()
    ok: bool = True
    error: ErrorData | None = None
    # Why the node was skipped.
    skipped: Text | None = None
    # The changes that were rolled back after a failure.
    undone: tuple[Text, ...] = ()
    # The state in which a failed node was left.
    state: Text | None = None
    # The names of the node's steps in the plan.
    planned_steps: tuple[str, ...] = ()

    def as_dict(self) -> NodeData:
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
    """The result of a run, with the result of each node."""

    # The run ID.
    id: str
    nodes: tuple[NodeReport, ...]
    # In seconds since the epoch.
    started: float
    # In seconds.
    elapsed: float
    ok: bool
    # The exit code of ``salt-run``.
    retcode: int = 0
    notes: tuple[Problem, ...] = ()
    # The etcd snapshot taken before the first membership change.
    snapshot: Mapping[str, Any] | None = None
    # Why the run has failed, unless the error of a node says that.
    error: ExpandError | None = None

    def as_dict(self) -> ReportData:
        return {
            "id": self.id,
            "ok": self.ok,
            "retcode": self.retcode,
            "started": self.started,
            "elapsed": round(self.elapsed, 3),
            "nodes": [node.as_dict() for node in self.nodes],
            "notes": serialize_texts(self.notes),
            "note_details": serialize_details(self.notes),
            "snapshot": None if self.snapshot is None else cast(SnapshotData, dict(self.snapshot)),
        }

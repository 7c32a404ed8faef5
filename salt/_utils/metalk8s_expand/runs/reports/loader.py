"""Load the JSON report of any release into typed values, from which every view is made."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from metalk8s_expand.cluster.workloads.loss_rules import Loss, load_loss
from metalk8s_expand.platform.console.messages import LoadedError, load_error
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.platform.messages import (
    GENERAL_CODE,
    Hint,
    Notice,
    NoticeData,
    load_hint,
    load_notices,
)
from metalk8s_expand.runs.reports.report import (
    ANNOUNCEMENT_CODES,
    ClusterStateData,
    build_skip_note,
)
from metalk8s_expand.runs.steps import StepName

INTERRUPTED_CODE = "run-interrupted"
# How release 0.1.0 began a message about a node: "node w-1: ", "w-1: " or "w-1 is ".
_NODE_PREFIX = re.compile(
    r"(?:[Nn]ode )?(?P<name>[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)(?:: | (?=is |was |lacks |has ))"
)
# The page may get it in the launcher's form.
_REMOVAL_COMMAND = re.compile(r"metalk8s[_-]expand[. ]remove_node")
# A report does not name its operation, but only that operation writes the key. A replacement also
# has the key of a removal, so the first match counts.
_OPERATIONS_BY_KEY = {
    "replacement": "Replacement",
    "plan": "Removal",
    "rebooted_nodes": "Reboot",
    "prepared": "Preparation",
}


class NodeOutcome(StrEnum):
    ADDED = "added"
    PREPARED = "prepared"
    REBOOTED = "rebooted"
    REMOVED = "removed"
    # Any other success, such as new labels or the rest of an earlier run.
    DONE = "done"
    FAILED = "failed"
    STOPPED = "stopped"
    SKIPPED = "skipped"


UNSUCCESSFUL = (NodeOutcome.FAILED, NodeOutcome.STOPPED, NodeOutcome.SKIPPED)


class Span(NamedTuple):
    """A step of a node, one of its Salt states, or a cluster-wide phase."""

    name: str
    # In seconds since the start of the run.
    start: float
    elapsed: float
    ok: bool = True
    detail: str = ""
    states: tuple[Span, ...] = ()

    @property
    def end(self) -> float:
        return self.start + self.elapsed


@dataclass(frozen=True)
class LoadedNode:
    """See ``NodeReport``. A node that was removed and added again has two of these."""

    name: str
    outcome: NodeOutcome
    is_removal: bool
    steps: list[Span]
    # Empty for a rejected node.
    planned_steps: list[str]
    error: LoadedError | None
    skipped: str | None
    undone: list[Hint]
    state: Hint

    @property
    def elapsed(self) -> float:
        start = min((step.start for step in self.steps), default=0.0)
        return max((step.end for step in self.steps), default=0.0) - start


@dataclass(frozen=True)
class LoadedReport:
    """See ``Report`` and ``ReportDetails``. What a command does not report is empty."""

    id: str
    # Such as "Reboot". For an attempt, its function and perhaps its nodes.
    title: str
    # Whether the run was refused, has crashed or was killed, so that it only has an error.
    is_attempt: bool
    ok: bool
    retcode: int
    started: float
    elapsed: float
    # The command line that repeats or resumes the run.
    command: str | None
    error: LoadedError | None
    nodes: list[LoadedNode]
    unchanged_nodes: list[str]
    phases: list[Span]
    before: ClusterStateData | None
    after: ClusterStateData | None
    notes: list[Notice]
    untested: list[Notice]
    # Each task with its nodes.
    follow_up: list[tuple[list[str], Hint]]
    losses: list[Loss]
    unrecovered_workload_count: int
    snapshot: Mapping[str, Any] | None
    is_replacement: bool
    # The old and the new node, if this run has both removed one and verified the other.
    replaced: tuple[str, str] | None
    # The path of the HTML report.
    page: str | None
    versions: Mapping[str, str | None]
    tracebacks: list[list[str]]

    @property
    def is_interrupted(self) -> bool:
        """Its report was saved in advance, so the exit code and the duration are not real."""
        return self.error is not None and self.error.code == INTERRUPTED_CODE


def load_report(stored: Mapping[str, Any]) -> LoadedReport:
    data = _migrate(stored)
    started = data["started"]
    operation = next((name for key, name in _OPERATIONS_BY_KEY.items() if key in data), "Expansion")
    cluster = data.get("cluster", {})
    return LoadedReport(
        id=data["id"],
        title=data.get("attempt", operation),
        is_attempt="attempt" in data,
        ok=data["ok"],
        retcode=data["retcode"],
        started=started,
        elapsed=float(data["elapsed"]),
        command=data.get("command"),
        error=load_error(data["error"]) if "error" in data else None,
        nodes=list(_load_nodes(data, started)),
        unchanged_nodes=data.get("unchanged_nodes", []),
        phases=[_load_span(phase, started) for phase in data.get("phases", ())],
        before=cluster.get("before"),
        after=cluster.get("after"),
        notes=_load_notes(data),
        untested=load_notices(data.get("untested", ()), data.get("untested_details")),
        follow_up=[
            (task["nodes"], load_hint(task["message"], task.get("commands")))
            for task in data.get("follow_up", ())
        ],
        losses=[load_loss(loss) for loss in data.get("accepted_losses", ())],
        unrecovered_workload_count=len(data.get("unrecovered_workloads", ())),
        snapshot=data.get("snapshot"),
        is_replacement="replacement" in data,
        replaced=(data["replaced"], data["replacement"]["new"]) if "replaced" in data else None,
        page=data.get("page"),
        versions=data.get("versions", {}),
        tracebacks=data.get("tracebacks", []),
    )


def _migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the keys that are null, and derive those that earlier releases did not write."""
    data = {key: value for key, value in stored.items() if value is not None}
    data["nodes"] = [dict(node) for node in data.get("nodes", ())]
    steps = (step for node in data["nodes"] for step in node.get("steps", ()))
    data.setdefault("started", min((step.get("started", 0.0) for step in steps), default=0.0))
    if _REMOVAL_COMMAND.search(data.get("command", "")):
        data.setdefault("plan", {})
    # Without their nodes, similar messages would be merged into one that names only the first.
    if "note_details" not in data:
        data["note_details"] = [_find_node(text) for text in data.get("notes", ())]
        unchanged = (
            each for each in data["note_details"] if each["message"] == "nothing to change"
        )
        data.setdefault("unchanged_nodes", [each["node"] for each in unchanged])
    for node in data["nodes"]:
        if (error := node.get("error")) and "problem_details" not in error:
            details = [_find_node(each.text) for each in load_error(error).problems]
            node["error"] = {**error, "problem_details": details}
    return data


def _find_node(text: str) -> NoticeData:
    match = _NODE_PREFIX.match(text)
    message, node = (text[match.end() :], match["name"]) if match else (text, None)
    return Notice(GENERAL_CODE, message, node).as_dict()


def _load_nodes(data: Mapping[str, Any], started: float) -> Iterator[LoadedNode]:
    before = data.get("cluster", {}).get("before")
    existing = {node["name"] for node in before["nodes"]} if before else set()
    prepared, rebooted = set(data.get("prepared", ())), set(data.get("rebooted_nodes", ()))
    for node in data["nodes"]:
        name, planned, commands = node["name"], node.get("planned_steps", []), node.get("commands")
        error = load_error(node["error"]) if node.get("error") else None
        # A replacement also adds a node.
        is_removal = "plan" in data and (
            StepName.GUARD in planned if planned else data["plan"].get("node") in (None, name)
        )
        if error:
            is_stopped = error.retcode == StoppedError.retcode
            outcome = NodeOutcome.STOPPED if is_stopped else NodeOutcome.FAILED
        elif node.get("skipped"):
            outcome = NodeOutcome.SKIPPED
        elif not node["ok"]:
            outcome = NodeOutcome.FAILED
        elif is_removal:
            outcome = NodeOutcome.REMOVED
            existing.discard(name)
        elif name in prepared:
            outcome = NodeOutcome.PREPARED
        elif name in rebooted:
            outcome = NodeOutcome.REBOOTED
        else:
            outcome = NodeOutcome.ADDED if before and name not in existing else NodeOutcome.DONE
        yield LoadedNode(
            name=name,
            outcome=outcome,
            is_removal=is_removal,
            steps=list(_load_steps(node, started)),
            planned_steps=planned,
            error=error,
            skipped=node.get("skipped"),
            undone=[load_hint(change, commands) for change in node.get("undone", ())],
            state=load_hint(node.get("state"), commands),
        )


def _load_span(data: Mapping[str, Any], run_start: float) -> Span:
    # The system's time may have been set back during the run.
    start = max(0.0, data.get("started", 0.0) - run_start)
    elapsed = max(0.0, float(data["elapsed"]))
    return Span(data["name"], start, elapsed, data.get("ok", True), data.get("detail", ""))


def _load_steps(node: Mapping[str, Any], run_start: float) -> Iterator[Span]:
    """A report lists the Salt states of a step before it, and names them "STEP: STATE"."""
    states: dict[str, list[Span]] = {}
    for entry in node.get("steps", ()):
        span = _load_span(entry, run_start)
        step, _, state = span.name.partition(": ")
        if state:
            states.setdefault(step, []).append(span._replace(name=state))
        else:
            yield span._replace(states=tuple(_align_states(states.pop(step, []), span)))


def _align_states(states: list[Span], step: Span) -> Iterator[Span]:
    """Salt only gives their durations, so place them back to back, within the end of their step."""
    total = sum(state.elapsed for state in states)
    scale = min(1.0, step.elapsed / total) if total else 1.0
    start = step.end - total * scale
    for state in states:
        yield state._replace(start=start, elapsed=state.elapsed * scale)
        start += state.elapsed * scale


def _load_notes(data: Mapping[str, Any]) -> list[Notice]:
    """Say why nodes were skipped. Omit the plan's announcements, and what is said elsewhere."""
    notes = [
        build_skip_note(node["name"], load_hint(node["skipped"], node.get("commands")))
        for node in data["nodes"]
        if node.get("skipped")
    ]
    skips = {note.text for note in notes}
    tasks = {(task["code"], node) for task in data.get("follow_up", ()) for node in task["nodes"]}
    for note in load_notices(data.get("notes", ()), data["note_details"]):
        is_repeated = note.text in skips or (note.code, note.node) in tasks
        if not is_repeated and note.code not in ANNOUNCEMENT_CODES:
            notes.append(note)
    return notes

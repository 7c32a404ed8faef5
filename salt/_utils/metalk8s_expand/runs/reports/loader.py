"""Load the JSON report of any release into typed values, from which every view is made."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from metalk8s_expand.cluster.workloads.loss_rules import Loss, load_loss
from metalk8s_expand.platform.console.messages import LoadedError, load_error
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.platform.messages import (
    GENERAL_CODE,
    Hint,
    Problem,
    load_hint,
    load_problems,
    to_problem,
)
from metalk8s_expand.runs.reports.report import ANNOUNCEMENT_CODES, PHASE_LABELS, ClusterStateData
from metalk8s_expand.runs.steps import StepName

# How release 0.1.0 began a message about a node: "node w-1: ", "w-1: " or "w-1 is ".
_NODE_PREFIX = re.compile(
    r"(?:[Nn]ode )?(?P<name>[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)(?:: | (?=is |was |lacks |has ))"
)


class NodeOutcome(StrEnum):
    """What a run did to a node. Tables list nodes in this order, so that failures come first."""

    FAILED = "failed"
    STOPPED = "stopped"
    SKIPPED = "skipped"
    PREPARED = "prepared"
    ADDED = "added"
    CHANGED = "changed"
    REMOVED = "removed"
    UNCHANGED = "unchanged"


UNSUCCESSFUL = (NodeOutcome.FAILED, NodeOutcome.STOPPED, NodeOutcome.SKIPPED)


class Span(NamedTuple):
    """A step of a node, one of its Salt states, or a cluster-wide phase."""

    # Empty for a phase.
    node: str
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


@dataclass(frozen=True)
class LoadedReport:
    """See ``Report`` and ``ReportDetails``. What a command does not report is empty."""

    id: str
    ok: bool
    retcode: int
    started: float
    elapsed: float
    # The command line that repeats or resumes the run.
    command: str | None
    # If the run was refused, has crashed or was killed: its function, and perhaps its nodes.
    attempt: str | None
    error: LoadedError | None
    nodes: list[LoadedNode]
    unchanged_nodes: list[str]
    phases: list[Span]
    before: ClusterStateData | None
    after: ClusterStateData | None
    notes: list[Problem]
    untested: list[Problem]
    # Each task with its nodes.
    follow_up: list[tuple[list[str], Hint]]
    losses: list[Loss]
    unrecovered_workloads: list[Mapping[str, Any]]
    snapshot: Mapping[str, Any] | None
    changes: list[Mapping[str, Any]]
    # One for each node that the run was to remove.
    removal_plans: list[Mapping[str, Any]]
    replacement: Mapping[str, Any] | None
    # The old node, if this run has both removed it and verified the new one.
    replaced: str | None
    # The path of the HTML report.
    page: str | None
    versions: Mapping[str, str | None]
    tracebacks: list[list[str]]

    @property
    def steps(self) -> list[Span]:
        return [step for node in self.nodes for step in node.steps]


def load_report(stored: Mapping[str, Any]) -> LoadedReport:
    data = _migrate(stored)
    started, plan, cluster = data["started"], data.get("plan"), data.get("cluster", {})
    return LoadedReport(
        id=data["id"],
        ok=data["ok"],
        retcode=data["retcode"],
        started=started,
        elapsed=float(data["elapsed"]),
        command=data.get("command"),
        attempt=data.get("attempt"),
        error=load_error(data["error"]) if "error" in data else None,
        nodes=_load_nodes(data),
        unchanged_nodes=data.get("unchanged_nodes", []),
        phases=[
            Span(
                "",
                PHASE_LABELS.get(phase["name"], phase["name"]),
                max(0.0, phase["started"] - started),
                phase["elapsed"],
            )
            for phase in data.get("phases", ())
        ],
        before=cluster.get("before"),
        after=cluster.get("after"),
        notes=_load_notes(data),
        untested=load_problems(data.get("untested", ()), data.get("untested_details")),
        follow_up=[
            (task["nodes"], load_hint(task["message"], task.get("commands")))
            for task in data.get("follow_up", ())
        ],
        losses=[load_loss(loss) for loss in data.get("accepted_losses", ())],
        unrecovered_workloads=data.get("unrecovered_workloads", []),
        snapshot=data.get("snapshot"),
        changes=data.get("changes", []),
        removal_plans=[] if plan is None else plan.get("nodes", [plan]),
        replacement=data.get("replacement"),
        replaced=data.get("replaced"),
        page=data.get("page"),
        versions=data.get("versions", {}),
        tracebacks=data.get("tracebacks", []),
    )


def _migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Derive what the reports of earlier releases lack, and drop the keys that are null."""
    data = {"notes": [], **{key: value for key, value in stored.items() if value is not None}}
    data["nodes"] = [dict(node) for node in data.get("nodes", ())]
    if "started" not in data:
        starts = (
            step.get("started", 0.0) for node in data["nodes"] for step in node.get("steps", ())
        )
        data["started"] = min(starts, default=0.0)
    if "metalk8s_expand.remove_node" in data.get("command", "") and "attempt" not in data:
        data.setdefault("plan", {"node": data.get("removed")})
    if "note_details" not in data:
        notes = [_find_node(text) for text in data["notes"]]
        data["note_details"] = [note.as_dict() for note in notes]
        unchanged = [note.node for note in notes if note.message.text == "nothing to change"]
        data.setdefault("unchanged_nodes", unchanged)
    for node in data["nodes"]:
        if (error := node.get("error")) and "problem_details" not in error:
            details = [_find_node(each.text).as_dict() for each in load_error(error).problems]
            node["error"] = {**error, "problem_details": details}
    return data


def _find_node(text: str) -> Problem:
    match = _NODE_PREFIX.match(text)
    return Problem(GENERAL_CODE, text[match.end() :], match["name"]) if match else to_problem(text)


def _load_nodes(data: Mapping[str, Any]) -> list[LoadedNode]:
    plan = data.get("plan")
    before = data.get("cluster", {}).get("before")
    existing = {node["name"] for node in before["nodes"]} if before else set()
    prepared = set(data.get("prepared", ()))
    nodes = []
    for node in data["nodes"]:
        name, planned, commands = node["name"], node.get("planned_steps", []), node.get("commands")
        error = load_error(node["error"]) if node.get("error") else None
        # A run that removes nodes may also add some.
        is_removal = plan is not None and (
            StepName.GUARD in planned if planned else plan.get("node") in (None, name)
        )
        if error and error.retcode == StoppedError.retcode:
            outcome = NodeOutcome.STOPPED
        elif node.get("skipped") and not error:
            outcome = NodeOutcome.SKIPPED
        elif error or not node["ok"]:
            outcome = NodeOutcome.FAILED
        elif is_removal:
            outcome = NodeOutcome.REMOVED
            existing.discard(name)
        elif name in prepared:
            outcome = NodeOutcome.PREPARED
        else:
            outcome = NodeOutcome.CHANGED if name in existing else NodeOutcome.ADDED
        nodes.append(
            LoadedNode(
                name,
                outcome,
                is_removal,
                _load_steps(node, data["started"]),
                planned,
                error,
                node.get("skipped"),
                [load_hint(change, commands) for change in node.get("undone", ())],
                load_hint(node.get("state"), commands),
            )
        )
    return nodes


def _load_steps(node: Mapping[str, Any], run_start: float) -> list[Span]:
    """A report lists the Salt states of a step before it, and names them "STEP: STATE"."""
    steps = []
    states: dict[str, list[Span]] = {}
    for step in node.get("steps", ()):
        name, _, state = step["name"].partition(": ")
        start = max(0.0, step.get("started", 0.0) - run_start)
        elapsed = max(0.0, float(step["elapsed"]))
        span = Span(node["name"], state or name, start, elapsed, step["ok"], step.get("detail", ""))
        if state:
            states.setdefault(name, []).append(span)
        else:
            steps.append(span._replace(states=_align_states(states.pop(name, []), span)))
    return steps


def _align_states(states: list[Span], step: Span) -> tuple[Span, ...]:
    """Place the Salt states back to back, so that they end with their step.

    A report has the duration of each state, but not its start. If the states add up to more than
    the step, they are scaled down to fit.
    """
    total = sum(state.elapsed for state in states)
    scale = min(1.0, step.elapsed / total) if total else 1.0
    start = step.end - total * scale
    aligned = []
    for state in states:
        aligned.append(state._replace(start=start, elapsed=state.elapsed * scale))
        start = aligned[-1].end
    return tuple(aligned)


def _load_notes(data: Mapping[str, Any]) -> list[Problem]:
    """Leave out the plan's announcements, and what the follow-up work repeats."""
    tasks = {(task["code"], node) for task in data.get("follow_up", ()) for node in task["nodes"]}
    return [
        note
        for note in load_problems(data["notes"], data["note_details"])
        if note.code not in ANNOUNCEMENT_CODES and (note.code, note.node) not in tasks
    ]

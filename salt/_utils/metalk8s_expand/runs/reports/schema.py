"""The JSON form of the report of a run.

Commands return this form and the master stores it, so its keys are part of the public interface.
Renderers call ``load_report``, which fills in the keys that reports of earlier releases lack.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from metalk8s_expand.cluster.workloads.losses import LossData
from metalk8s_expand.cluster.workloads.recovery_rules import UnrecoveredWorkloadData
from metalk8s_expand.platform.console.error_text import format_problems
from metalk8s_expand.platform.errors import ErrorData, ExpandError
from metalk8s_expand.platform.hints import Text, serialize_commands
from metalk8s_expand.platform.problems import (
    GENERAL_CODE,
    Problem,
    ProblemData,
    load_problems,
    serialize_details,
    serialize_texts,
)

# The codes of the notes about unchanged and skipped nodes.
UNCHANGED_CODE = "node-unchanged"
SKIPPED_CODE = "node-skipped"
_REMOVE_COMMAND = "metalk8s_expand.remove_node"
# How earlier releases began a message about a node: "node w-1: ", "w-1: " or "w-1 is ".
_LEGACY_PREFIX = re.compile(
    r"(?:[Nn]ode )?"
    r"(?P<name>[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)"
    r"(?:: | (?=is |was |lacks |has ))"
)


class StepData(TypedDict):
    """A finished step, or one Salt state of a step's orchestration."""

    # The name of a state has the form "STEP: STATE".
    name: str
    # In seconds since the epoch.
    started: float
    # In seconds.
    elapsed: float
    ok: bool
    detail: str


class NodeData(TypedDict):
    """The result of adding or removing one node, as it appears in the JSON report."""

    name: str
    ok: bool
    # Why the node was skipped.
    skipped: str | None
    # The finished steps, each after its Salt states.
    steps: list[StepData]
    # The names of the node's steps in the plan. Reports of earlier releases do not have this key.
    planned_steps: list[str]
    # Errors stored by earlier releases lack some keys.
    error: ErrorData | None
    # The changes that were rolled back after a failure.
    undone: list[str]
    # The state in which a failed node was left.
    state: str | None
    # The commands in ``skipped``, ``undone`` and ``state``. Earlier releases did not store them.
    commands: list[str]


class PhaseData(TypedDict):
    """Work on the cluster as a whole, such as planning, as opposed to a step of one node."""

    # A value of ``PhaseName``. The same name may occur more than once.
    name: str
    # In seconds since the epoch.
    started: float
    # In seconds.
    elapsed: float


class FollowUpData(TypedDict):
    """Work that is left to the operator after nodes were added."""

    code: str
    nodes: list[str]
    # The text without the names of the nodes.
    message: str
    # The commands in the message. Earlier releases did not store them.
    commands: list[str]


class SnapshotData(TypedDict, total=False):
    """The file and origin of the etcd snapshot that a run took before changing etcd's members."""

    path: str
    bytes: int
    # The etcd member that the snapshot was taken from.
    member: str
    copied_to: str | None
    warning: str


class NodeStateData(TypedDict):
    """One Node, as a report records it before or after nodes are added or removed."""

    name: str
    roles: list[str]
    # Each has the form "key:effect".
    taints: list[str]
    # For example "ready", "not ready" or "not deployed".
    state: str
    cordoned: bool


class MemberData(TypedDict):
    """One etcd member, as reports and the result of ``status`` describe it."""

    name: str
    learner: bool
    # None if the member's health is unknown.
    healthy: bool | None
    # Whether the member is the leader.
    leads: bool
    # In bytes.
    db_size: int | None


class ClusterStateData(TypedDict):
    """The Nodes and etcd members of the cluster at one point in time."""

    # Sorted by name.
    nodes: list[NodeStateData]
    # None if etcd did not respond.
    etcd: list[MemberData] | None


class ClusterChangeData(TypedDict):
    """The cluster before and after a run. A state is None if it could not be read."""

    before: ClusterStateData | None
    after: ClusterStateData | None


class DriftData(TypedDict):
    """A field whose value on one or more Node objects differed from what the pillar declares."""

    # The field of the Node, such as "metadata.labels[zone]".
    path: str
    # The actual value, or None if the field was absent.
    found: object
    # The value from the pillar, or None if the field was to be removed.
    wanted: object
    nodes: list[str]


class ReportData(TypedDict):
    """The keys that every run's JSON report has, whether the run added or removed nodes."""

    # The run ID.
    id: str
    ok: bool
    # The exit code of ``salt-run``.
    retcode: int
    # In seconds since the epoch. It is None only in reports of earlier releases.
    started: float | None
    # In seconds.
    elapsed: float
    nodes: list[NodeData]
    notes: list[str]
    # One entry for each note. Reports of release 0.1.0 do not have this key.
    note_details: list[ProblemData]
    snapshot: SnapshotData | None


class LoadedReport(ReportData):
    """A run's report as ``load_report`` returns it, with defaults for all missing keys.

    It extends ``ReportData`` with the keys that only some commands add.
    """

    # The command line that repeats or resumes the run.
    command: str | None
    cluster: ClusterChangeData
    # In the order in which they started.
    phases: list[PhaseData]
    accepted_losses: list[LossData]
    # The evicted workloads that lacked Pods at the end of the run.
    unrecovered_workloads: list[UnrecoveredWorkloadData]
    # When adding nodes: what the operator should do next.
    follow_up: list[FollowUpData]
    # When adding nodes: the nodes that already matched their entry in the pillar.
    unchanged_nodes: list[str]
    # When adding nodes: how the other nodes differed from their entry in the pillar.
    changes: list[DriftData]
    # When adding nodes: what the final checks of the cluster did not cover.
    untested: list[str]
    untested_details: list[ProblemData]
    # When preparing hosts: the selected ones that are prepared after the run.
    prepared: list[str]
    # When removing nodes: the planned steps, as JSON. It is None when adding nodes.
    plan: Mapping[str, Any] | None
    # When removing a node: its name, if it was removed successfully.
    removed: str | None
    # When removing any number of nodes: those that were removed successfully.
    removed_nodes: list[str]
    # When replacing a node: both names, the order and its stages.
    replacement: Mapping[str, Any] | None
    # When replacing a node: its name, if this run has both removed it and verified the new one.
    replaced: str | None
    # The path of the HTML report.
    page: str | None
    # If the run was refused, has crashed or was killed: its function, and perhaps its nodes.
    attempt: str | None
    # The version of each component, or None if it could not be read.
    versions: Mapping[str, str | None]
    # The lines of each traceback of an internal error.
    tracebacks: list[list[str]]


def load_report(stored: Mapping[str, Any]) -> LoadedReport:
    """Normalize a stored report, filling in defaults for missing keys.

    Keys are missing if an earlier release wrote the report, or if only another command sets them.
    """
    ok = bool(stored.get("ok"))
    notes = _load_notes(stored)
    cluster = stored.get("cluster") or {}
    removed = stored.get("removed")
    return {
        "id": str(stored.get("id")),
        "ok": ok,
        "retcode": stored.get("retcode", 0 if ok else ExpandError.retcode),
        "started": _parse_number(stored.get("started")),
        "elapsed": _parse_number(stored.get("elapsed")) or 0.0,
        "nodes": [_load_node(node) for node in stored.get("nodes") or ()],
        "notes": serialize_texts(notes),
        "note_details": serialize_details(notes),
        "snapshot": stored.get("snapshot"),
        "command": stored.get("command"),
        "cluster": {
            "before": _load_cluster_state(cluster.get("before")),
            "after": _load_cluster_state(cluster.get("after")),
        },
        "phases": list(stored.get("phases") or ()),
        "accepted_losses": list(stored.get("accepted_losses") or ()),
        "unrecovered_workloads": list(stored.get("unrecovered_workloads") or ()),
        "follow_up": list(stored.get("follow_up") or ()),
        "unchanged_nodes": _load_unchanged_nodes(stored, notes),
        "changes": list(stored.get("changes") or ()),
        "untested": list(stored.get("untested") or ()),
        "untested_details": list(stored.get("untested_details") or ()),
        "prepared": list(stored.get("prepared") or ()),
        "plan": _load_removal_plan(stored),
        "removed": removed,
        "removed_nodes": [removed] if removed else list(stored.get("removed_nodes") or ()),
        "replacement": stored.get("replacement"),
        "replaced": stored.get("replaced"),
        "page": stored.get("page"),
        "attempt": stored.get("attempt"),
        "versions": stored.get("versions") or {},
        "tracebacks": list(stored.get("tracebacks") or ()),
    }


def format_versions(report: LoadedReport) -> str:
    versions = sorted(report["versions"].items())
    return ", ".join(f"{name} {version or 'unknown'}" for name, version in versions)


def list_removal_plans(report: LoadedReport) -> list[Mapping[str, Any]]:
    """Return the plan of each node that the run was to remove."""
    plan = report["plan"]
    return [] if plan is None else list(plan.get("nodes", [plan]))


def add_note(report: dict[str, Any], note: Problem) -> None:
    """Add a note to a report that is already in its JSON form."""
    notes = [*_load_notes(report), note]
    report["notes"] = serialize_texts(notes)
    report["note_details"] = serialize_details(notes)


def _load_notes(stored: Mapping[str, Any]) -> list[Problem]:
    texts = [str(text) for text in stored.get("notes") or ()]
    details = stored.get("note_details")
    if details is None:
        return [_parse_legacy_message(text) for text in texts]
    return load_problems(texts, details)


def _load_node(stored: Mapping[str, Any]) -> NodeData:
    return {
        "name": str(stored["name"]),
        "ok": bool(stored.get("ok")),
        "skipped": stored.get("skipped"),
        "steps": [_load_step(step) for step in stored.get("steps") or ()],
        "planned_steps": [str(name) for name in stored.get("planned_steps") or ()],
        "error": _load_error(stored.get("error")),
        "undone": list(stored.get("undone") or ()),
        "state": stored.get("state"),
        "commands": list(stored.get("commands") or ()),
    }


def _load_error(stored: ErrorData | None) -> ErrorData | None:
    if not stored:
        return None
    error = stored.copy()
    if error.get("problem_details") is None:
        texts = format_problems(error.get("problems") or ())
        error["problem_details"] = serialize_details(map(_parse_legacy_message, texts))
    return error


def _parse_legacy_message(text: str) -> Problem:
    """Extract the node and code from a message that an earlier release stored only as text.

    For example, "w-1: nothing to change" has the node "w-1" and the code "node-unchanged".
    """
    match = _LEGACY_PREFIX.match(text)
    if match is None:
        return Problem(GENERAL_CODE, text)
    message = text[match.end() :]
    code = GENERAL_CODE
    if message == "nothing to change":
        code = UNCHANGED_CODE
    elif message.startswith("was skipped: "):
        code = SKIPPED_CODE
    return Problem(code, message, match["name"], match[0])


def _load_step(stored: Mapping[str, Any]) -> StepData:
    return {
        "name": str(stored["name"]),
        "started": float(stored.get("started") or 0.0),
        "elapsed": float(stored["elapsed"]),
        "ok": bool(stored["ok"]),
        "detail": str(stored.get("detail") or ""),
    }


def _load_cluster_state(stored: Mapping[str, Any] | None) -> ClusterStateData | None:
    if not stored:
        return None
    members = None
    if stored.get("etcd") is not None:
        members = [_load_member(member) for member in stored["etcd"]]
    nodes = [_load_node_state(node) for node in stored.get("nodes") or ()]
    return {"nodes": nodes, "etcd": members}


def _load_node_state(stored: Mapping[str, Any]) -> NodeStateData:
    return {
        "name": str(stored["name"]),
        "roles": list(stored.get("roles") or ()),
        "taints": [str(taint) for taint in stored.get("taints") or ()],
        "state": str(stored.get("state")),
        "cordoned": bool(stored.get("cordoned")),
    }


def _load_member(stored: Mapping[str, Any]) -> MemberData:
    return {
        "name": str(stored["name"]),
        "learner": bool(stored.get("learner")),
        "healthy": stored.get("healthy"),
        "leads": bool(stored.get("leads")),
        "db_size": stored.get("db_size"),
    }


def _load_unchanged_nodes(stored: Mapping[str, Any], notes: list[Problem]) -> list[str]:
    if "unchanged_nodes" in stored:
        return list(stored["unchanged_nodes"] or ())
    # Earlier releases mention unchanged nodes only in the notes.
    return [note.node for note in notes if note.node and note.code == UNCHANGED_CODE]


def _load_removal_plan(stored: Mapping[str, Any]) -> Mapping[str, Any] | None:
    plan: Mapping[str, Any] | None = stored.get("plan")
    if plan is not None or stored.get("attempt"):
        return plan
    # In a report without a plan, from an earlier release, only the command identifies a removal.
    if _REMOVE_COMMAND in str(stored.get("command") or ""):
        return {}
    return None


def _parse_number(value: object) -> float | None:
    return value if isinstance(value, (int, float)) else None


def build_follow_up(code: str, nodes: Iterable[str], message: Text) -> FollowUpData:
    return {
        "code": code,
        "nodes": list(nodes),
        "message": str(message),
        "commands": serialize_commands(message),
    }

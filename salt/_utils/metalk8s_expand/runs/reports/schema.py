"""The parts of a JSON report that operations build. Their keys are part of the public interface."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypedDict

from metalk8s_expand.platform.hints import Text, serialize_commands
from metalk8s_expand.platform.problems import Problem

UNCHANGED_CODE = "node-unchanged"


class FollowUpData(TypedDict):
    """Work that is left to the operator."""

    code: str
    nodes: list[str]
    # The text without the names of the nodes.
    message: str
    commands: list[str]


class NodeStateData(TypedDict):
    name: str
    roles: list[str]
    # Each has the form "key:effect".
    taints: list[str]
    # For example "ready", "not ready" or "not deployed".
    state: str
    cordoned: bool


class MemberData(TypedDict):
    """An etcd member, in a report and in the result of ``status``."""

    name: str
    learner: bool
    # None if its health is unknown.
    healthy: bool | None
    leads: bool
    # In bytes.
    db_size: int | None


class ClusterStateData(TypedDict):
    # Sorted by name.
    nodes: list[NodeStateData]
    # None if etcd did not respond.
    etcd: list[MemberData] | None


class ClusterChangeData(TypedDict):
    """The cluster before and after a run. A state is None if it could not be read."""

    before: ClusterStateData | None
    after: ClusterStateData | None


def build_follow_up(code: str, nodes: Iterable[str], message: Text) -> FollowUpData:
    return {
        "code": code,
        "nodes": list(nodes),
        "message": str(message),
        "commands": serialize_commands(message),
    }


def add_note(report: dict[str, Any], note: Problem) -> None:
    """Add a note to a report that is already in its JSON form."""
    report["notes"] = [*report["notes"], note.text]
    report["note_details"] = [*report.get("note_details", ()), note.as_dict()]

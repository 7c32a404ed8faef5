"""Classify what a run did to each node, and count its steps as the plan does.

A report's list ``steps`` is longer than the plan's: it also has each Salt state, and checks that no
plan lists, such as ``health``.
"""

from __future__ import annotations

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.runs.reports.schema import LoadedReport, NodeData, StepData
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName

# Reports name a Salt state "STEP: STATE".
STATE_SEPARATOR = ": "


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


def is_stopped(node: NodeData) -> bool:
    """Return whether a stop request, and not a failure, interrupted the node's steps."""
    error = node["error"]
    return error is not None and error.get("retcode") == StoppedError.retcode


def classify_failure(node: NodeData) -> NodeOutcome | None:
    """Return how the work on a node fell short, or None if it succeeded."""
    if node["error"]:
        return NodeOutcome.STOPPED if is_stopped(node) else NodeOutcome.FAILED
    if node["skipped"]:
        return NodeOutcome.SKIPPED
    return None if node["ok"] else NodeOutcome.FAILED


def is_removal(node: NodeData, report: LoadedReport) -> bool:
    """Return whether an entry of ``nodes`` comes from a removal. A run may also add nodes."""
    if report["plan"] is None:
        return False
    if node["planned_steps"]:
        return StepName.GUARD in node["planned_steps"]
    # A rejected node has no planned steps, and earlier releases did not store them.
    return report["plan"].get("node") in (None, node["name"])


def list_outcomes(report: LoadedReport) -> list[tuple[str, NodeOutcome]]:
    """Return each entry's name and outcome. A node that was removed and added again has two."""
    before = report["cluster"]["before"]
    existing_names = {node["name"] for node in before["nodes"]} if before else set()
    prepared = set(report["prepared"])
    outcomes = []
    for node in report["nodes"]:
        if failure := classify_failure(node):
            outcome = failure
        elif is_removal(node, report):
            outcome = NodeOutcome.REMOVED
            existing_names.discard(node["name"])
        elif node["name"] in prepared:
            outcome = NodeOutcome.PREPARED
        elif node["name"] in existing_names:
            outcome = NodeOutcome.CHANGED
        else:
            outcome = NodeOutcome.ADDED
        outcomes.append((node["name"], outcome))
    return outcomes


def describe_replacement(report: LoadedReport) -> str | None:
    """Say which node the run has replaced, as in "cp-1 replaced with cp-4", if it has."""
    old = report["replaced"]
    if not old or not report["replacement"]:
        return None
    new = report["replacement"]["new"]
    return f"{old} replaced" if new == old else f"{old} replaced with {new}"


def classify_nodes(report: LoadedReport) -> dict[str, NodeOutcome]:
    """Return the last outcome of each node in the run, by name."""
    return dict(list_outcomes(report))


def list_steps(node: NodeData) -> list[StepData]:
    """Return the steps that ran on a node, without their Salt states."""
    return [step for step in node["steps"] if STATE_SEPARATOR not in step["name"]]


def format_step_count(node: NodeData) -> str:
    """Say how many of a node's planned steps succeeded, such as "5 of 7"."""
    succeeded = {step["name"] for step in list_steps(node) if step["ok"]}
    if HOST_CHECKS in succeeded:
        succeeded.remove(HOST_CHECKS)
        succeeded.update((StepName.CHECK_SSH, StepName.PREFLIGHT))
    planned = node["planned_steps"]
    if not planned:
        # A rejected node has no planned steps, and earlier releases did not store them.
        return str(len(succeeded - {StepName.HEALTH}))
    return f"{len(succeeded.intersection(planned))} of {len(planned)}"

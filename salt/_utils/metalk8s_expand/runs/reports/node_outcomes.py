"""Classify what a run did to each node.

A run is one execution of a command that adds or removes nodes.
"""

from __future__ import annotations

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import StoppedError
from metalk8s_expand.runs.reports.schema import LoadedReport, NodeData


class NodeOutcome(StrEnum):
    """What a run did to a node. Tables list nodes in this order, so that failures come first."""

    FAILED = "failed"
    STOPPED = "stopped"
    SKIPPED = "skipped"
    ADDED = "added"
    CHANGED = "changed"
    REMOVED = "removed"
    UNCHANGED = "unchanged"


def is_stopped(node: NodeData) -> bool:
    """Return whether a stop request, and not a failure, interrupted the node's steps."""
    error = node["error"]
    return error is not None and error.get("retcode") == StoppedError.retcode


def classify_nodes(report: LoadedReport) -> dict[str, NodeOutcome]:
    """Return the outcome of each node in the run, by name."""
    before = report["cluster"]["before"]
    existing_names = {node["name"] for node in before["nodes"]} if before else set()
    outcomes = {}
    for node in report["nodes"]:
        if is_stopped(node):
            outcome = NodeOutcome.STOPPED
        elif node["error"]:
            outcome = NodeOutcome.FAILED
        elif node["skipped"]:
            outcome = NodeOutcome.SKIPPED
        elif not node["ok"]:
            outcome = NodeOutcome.FAILED
        elif report["plan"] is not None:
            outcome = NodeOutcome.REMOVED
        elif node["name"] in existing_names:
            outcome = NodeOutcome.CHANGED
        else:
            outcome = NodeOutcome.ADDED
        outcomes[node["name"]] = outcome
    return outcomes

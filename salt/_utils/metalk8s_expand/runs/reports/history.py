"""Summarize past runs for ``status`` and ``health``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from metalk8s_expand.platform.console.text import Block, Row, Segment, build_text_block
from metalk8s_expand.platform.hints import RUNNER_PREFIX
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.reports.render import label_outcome


class HistoryEntry(TypedDict):
    """A past run. If its stored report is unreadable, only ``id`` is set."""

    id: str
    # Only the name of the function if its arguments were rejected.
    command: str | None
    ok: bool | None
    retcode: int | None
    # The number of nodes in the run.
    nodes: int | None
    # The number of nodes that failed or were skipped.
    failed: int | None
    # In seconds.
    elapsed: float | None


def summarize_run(run: str, report: Mapping[str, Any] | None) -> HistoryEntry:
    if report is None:
        return HistoryEntry(
            id=run, command=None, ok=None, retcode=None, nodes=None, failed=None, elapsed=None
        )
    nodes = report.get("nodes") or ()
    command = report.get("command") or report.get("attempt")
    return HistoryEntry(
        id=run,
        command=escape_control_chars(command) if command else None,
        ok=bool(report.get("ok")),
        retcode=report.get("retcode"),
        nodes=len(nodes),
        failed=sum(not node.get("ok") for node in nodes),
        elapsed=report.get("elapsed"),
    )


def render_history(entries: Sequence[HistoryEntry]) -> Block:
    """Render past runs as a table, newest first. ``entries`` are ordered oldest first."""
    if not entries:
        return build_text_block("Earlier runs: none")
    header = ("run", "command", "outcome", "nodes done", "seconds")
    rows = tuple(_build_history_row(entry) for entry in reversed(entries))
    return Block(header=header, rows=rows, noun="runs")


def _build_history_row(entry: HistoryEntry) -> Row:
    if entry["ok"] is None:
        return (entry["id"], "(no readable report)", "", "", "")

    label = label_outcome(entry["ok"], entry["retcode"])
    if label.style == "bad":
        label = Segment(f"{label.text} ({entry['retcode']})", label.style)

    nodes_done = "none"
    if entry["nodes"]:
        nodes_done = f"{entry['nodes'] - (entry['failed'] or 0)} of {entry['nodes']}"
    command = (entry["command"] or "-").removeprefix(RUNNER_PREFIX)
    seconds = f"{float(entry['elapsed'] or 0):.0f}"
    return (entry["id"], command, label, nodes_done, seconds)

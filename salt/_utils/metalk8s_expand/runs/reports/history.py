"""Summarize and render past runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.console.text import Block, Row, Segment, build_text_block
from metalk8s_expand.runs.reports.render import describe_outcome
from metalk8s_expand.sanitize import escape_control_chars

Object = Mapping[str, Any]

SALT_RUN = "salt-run metalk8s_expand."


def summarize_run(run: str, report: Object | None) -> dict[str, Any]:
    """Return one run of the history; without a readable report, its ID alone.

    ``failed`` counts the nodes that failed or were skipped, ``elapsed`` is in seconds.
    """
    if report is None:
        return {"id": run, "command": None, "ok": None, "retcode": None, "nodes": None,
                "failed": None, "elapsed": None}  # fmt: skip
    nodes = report.get("nodes") or ()
    command = report.get("command")
    return {
        "id": run,
        "command": escape_control_chars(command) if command else None,
        "ok": bool(report.get("ok")),
        "retcode": report.get("retcode"),
        "nodes": len(nodes),
        "failed": sum(not node.get("ok") for node in nodes),
        "elapsed": report.get("elapsed"),
    }


def render_history(rows: Sequence[Object]) -> Block:
    """Return the runs as a table, the newest first."""
    if not rows:
        return build_text_block("Earlier runs: none")
    cells: list[Row] = []
    for row in reversed(rows):
        if row["ok"] is None:
            cells.append((row["id"], "(no readable report)", "", "", ""))
            continue
        outcome = describe_outcome(row)
        if outcome.style == "bad":
            outcome = Segment(f"{outcome.text} ({row['retcode']})", "bad")
        nodes = f"{row['nodes'] - row['failed']} of {row['nodes']}" if row["nodes"] else "none"
        command = (row["command"] or "-").removeprefix(SALT_RUN)
        cells.append((row["id"], command, outcome, nodes, f"{float(row['elapsed'] or 0):.0f}"))
    header = ("run", "command", "outcome", "nodes done", "seconds")
    return Block(header=header, rows=tuple(cells), noun="runs")

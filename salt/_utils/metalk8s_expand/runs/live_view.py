"""Format the lines of the live progress display: finished nodes, active nodes and totals.

The lines are redrawn in place, so they must fit on the screen. Nodes that do not fit are summarized
in a line such as "12 more nodes are in progress".

A run is one execution of a command that adds or removes nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.console.formatting import format_count, format_duration

# Nobody can read more lines than this while they keep changing.
MAX_LINES = 60
# Smaller terminals get plain progress lines instead.
MIN_WIDTH = 40
MIN_HEIGHT = 6

GREEN = "\x1b[32m"
RED = "\x1b[31m"
BOLD = "\x1b[1m"
RESET = "\x1b[0m"


@dataclass(frozen=True)
class ActiveNode:
    """A node that is running a step."""

    name: str
    step: str
    # How long the step has been running.
    seconds: float
    # The step's latest message.
    detail: str = ""


@dataclass(frozen=True)
class FinishedNode:
    """A node that has succeeded or failed."""

    name: str
    # How long the node took.
    seconds: float
    # Why the node failed. Empty if it succeeded.
    failure: str = ""


@dataclass(frozen=True)
class LiveView:
    """The progress of a run at one moment, as the live terminal display shows it."""

    active: Sequence[ActiveNode] = ()
    # The finished nodes whose names are known, oldest first.
    ended: Sequence[FinishedNode] = ()
    # The number of finished nodes, including failed ones and those missing from ``ended``.
    finished: int = 0
    failed: int = 0
    # The number of nodes in the run, or 0 if it is unknown.
    total: int = 0
    # Seconds since the start of the run.
    elapsed: float = 0.0


def render_live_view(view: LiveView, width: int, height: int, color: bool) -> list[str]:
    """Return the lines to draw on a terminal of the given size."""
    # The cursor and the total take one line each.
    node_line_count = max(1, min(height - 1, MAX_LINES) - 1)
    # Active nodes have priority. If they do not all fit, one line counts the rest.
    active = view.active
    if len(active) > node_line_count:
        active = active[: node_line_count - 1]
    # Two lines are reserved for the counts of hidden nodes.
    finished = _select_finished_nodes(view.ended, node_line_count - len(active) - 2)

    names = [node.name for node in active] + [node.name for node in finished]
    name_width = min(max(map(len, names), default=0), width // 3)
    lines = []

    def add_line(text: str, style: str = "") -> None:
        # Leave the last column empty, so that no terminal wraps the line.
        text = _truncate(text, width - 1)
        if color and style:
            text = f"{style}{text}{RESET}"
        lines.append(text)

    def add_node_line(name: str, text: str, style: str = "") -> None:
        add_line(f"{_truncate(name, name_width).ljust(name_width)}  {text}", style)

    hidden_count = view.finished - len(finished)
    if finished and hidden_count > 0:
        add_line(f"{format_count(hidden_count, 'more node is', 'more nodes are')} finished")
    for finished_node in finished:
        if finished_node.failure:
            add_node_line(finished_node.name, f"FAILED: {finished_node.failure}", RED)
        else:
            duration = format_duration(round(finished_node.seconds))
            add_node_line(finished_node.name, f"done in {duration}", GREEN)
    for node in active:
        detail = f": {node.detail}" if node.detail else ""
        add_node_line(node.name, f"{node.step} {format_duration(round(node.seconds))}{detail}")
    if len(view.active) > len(active):
        add_line(f"{len(view.active) - len(active)} more nodes are in progress")
    add_line(_format_total(view), BOLD)
    return lines


def _select_finished_nodes(nodes: Sequence[FinishedNode], limit: int) -> list[FinishedNode]:
    """Select up to ``limit`` nodes, preferring failed and then recent ones. Keep their order."""
    if limit <= 0:
        return []
    failed_last = sorted(nodes, key=lambda node: bool(node.failure))
    selected_names = {node.name for node in failed_last[-limit:]}
    return [node for node in nodes if node.name in selected_names]


def _format_total(view: LiveView) -> str:
    of_total = f" of {view.total}" if view.total else ""
    parts = [f"{view.finished}{of_total} nodes finished"]
    if view.failed:
        parts.append(f"{view.failed} FAILED")
    if view.active:
        parts.append(f"{len(view.active)} in progress")
    waiting = view.total - view.finished - len(view.active)
    if view.total and waiting > 0:
        parts.append(f"{waiting} waiting")
    parts.append(format_duration(round(view.elapsed)))
    return ", ".join(parts)


def _truncate(text: str, width: int) -> str:
    if len(text) <= width:
        return text
    return text[: max(0, width - 1)] + "…"

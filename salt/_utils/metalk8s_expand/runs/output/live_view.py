"""Format the lines of the live progress display: finished nodes, active nodes and totals.

The lines are redrawn in place, so they must fit on the screen. Nodes that do not fit are summarized
in a line such as "12 more nodes are in progress".
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.runs.output.lines import format_timer

# Nobody can read more lines than this while they keep changing.
MAX_LINES = 60
# Smaller terminals get plain progress lines instead.
MIN_WIDTH = 40
MIN_HEIGHT = 6
# A message that does not fit beside its step gets up to this many lines below it, if there is room.
MAX_DETAIL_LINES = 3
DETAIL_INDENT = "  "
DONE = "done"
FAILED = "FAILED"

GREEN = "\x1b[32m"
RED = "\x1b[31m"
BOLD = "\x1b[1m"
RESET = "\x1b[0m"


@dataclass(frozen=True)
class ActiveNode:
    name: str
    step: str
    # How long the step has been running.
    seconds: float
    # The step's latest message.
    detail: str = ""


@dataclass(frozen=True)
class FinishedNode:
    name: str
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
    # The cursor and the total take one line each.
    node_line_count = max(1, min(height - 1, MAX_LINES) - 1)
    # Active nodes have priority. If they do not all fit, one line counts the rest.
    active = view.active
    if len(active) > node_line_count:
        active = active[: node_line_count - 1]
    # Two lines are reserved for the counts of hidden nodes.
    finished = _select_finished_nodes(view.ended, node_line_count - len(active) - 2)

    rows = [_build_finished_row(node) for node in finished]
    rows += [_Row(node.name, node.step, format_timer(node.seconds), node.detail) for node in active]
    # Leave the last column empty, so that no terminal wraps a line.
    width -= 1
    header = []
    hidden_count = view.finished - len(finished)
    if finished and hidden_count > 0:
        header.append(f"{format_count(hidden_count, 'more node is', 'more nodes are')} finished")
    footer = []
    if len(view.active) > len(active):
        footer.append(f"{len(view.active) - len(active)} more nodes are in progress")
    spare_line_count = node_line_count - len(header) - len(rows) - len(footer)

    lines = [(text, "") for text in header]
    lines += _format_rows(rows, width, spare_line_count)
    lines += [(text, "") for text in footer]
    lines.append((_format_total(view, width), BOLD))
    return [
        f"{style}{_truncate(text, width)}{RESET}" if color and style else _truncate(text, width)
        for text, style in lines
    ]


@dataclass(frozen=True)
class _Row:
    """The columns of one node, and its color."""

    name: str
    status: str
    timer: str
    detail: str
    style: str = ""


def _build_finished_row(node: FinishedNode) -> _Row:
    if node.failure:
        return _Row(node.name, FAILED, "", node.failure, RED)
    return _Row(node.name, DONE, format_timer(node.seconds), "", GREEN)


def _format_rows(rows: Sequence[_Row], width: int, spare_line_count: int) -> list[tuple[str, str]]:
    """Align the rows in columns, and return each line with its color."""
    status_width = max((len(row.status) for row in rows), default=0)
    timer_width = max((len(row.timer) for row in rows), default=0)
    name_width = max((len(row.name) for row in rows), default=0)
    # The operator may have made the terminal narrower than ``MIN_WIDTH`` since the run started.
    name_width = max(1, min(name_width, width // 2, width - status_width - timer_width - 4))
    lines = []
    for row in rows:
        name = _shorten_name(row.name, name_width)
        columns = f"{name:<{name_width}}  {row.status:<{status_width}}  {row.timer:>{timer_width}}"
        text = f"{columns}  {row.detail}".rstrip()
        below = _wrap_detail(row.detail, width) if len(text) > width else []
        if below and len(below) <= spare_line_count:
            spare_line_count -= len(below)
            lines += [(line, row.style) for line in (columns.rstrip(), *below)]
        else:
            lines.append((text, row.style))
    return lines


def _wrap_detail(detail: str, width: int) -> list[str]:
    return textwrap.wrap(
        detail,
        # textwrap rejects a width that leaves no room for the placeholder.
        max(width, len(DETAIL_INDENT) + 1),
        initial_indent=DETAIL_INDENT,
        subsequent_indent=DETAIL_INDENT,
        break_on_hyphens=False,
        max_lines=MAX_DETAIL_LINES,
        placeholder="…",
    )


def _shorten_name(name: str, width: int) -> str:
    """Cut out the middle of a long name, because names tend to differ at one of their ends."""
    if len(name) <= width:
        return name
    tail_length = width // 2
    return f"{name[: width - tail_length - 1]}…{name[len(name) - tail_length :]}"


def _select_finished_nodes(nodes: Sequence[FinishedNode], limit: int) -> list[FinishedNode]:
    """Select up to ``limit`` nodes, preferring failed and then recent ones. Keep their order."""
    if limit <= 0:
        return []
    failed_last = sorted(nodes, key=lambda node: bool(node.failure))
    selected_names = {node.name for node in failed_last[-limit:]}
    return [node for node in nodes if node.name in selected_names]


def _format_total(view: LiveView, width: int) -> str:
    """Format the last line, leaving out the least important counts if they do not fit."""
    if not (view.total or view.finished or view.active):
        return f"[{format_timer(view.elapsed)}] no node has started"
    finished = format_count(view.finished, "node")
    if view.total:
        finished = f"{view.finished}/{view.total}"
    parts = [f"[{format_timer(view.elapsed)}] {finished} finished"]
    if view.failed:
        parts.append(f"{view.failed} {FAILED}")
    if view.active:
        parts.append(f"{len(view.active)} in progress")
    waiting = view.total - view.finished - len(view.active)
    if view.total and waiting > 0:
        parts.append(f"{waiting} waiting")
    while len(parts) > 1 and len(", ".join(parts)) > width:
        parts.pop()
    return ", ".join(parts)


def _truncate(text: str, width: int) -> str:
    if len(text) <= width:
        return text
    return text[: max(0, width - 1)] + "…"

"""Lay out one frame of the live display. It is redrawn in place, so it must fit on the screen."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from typing import NamedTuple

# Nobody can read more lines than this while they keep changing.
MAX_LINES = 60
# A message that does not fit beside its step gets up to this many lines below it, if there is room.
MAX_DETAIL_LINES = 3
DONE = "done"
FAILED = "FAILED"

COLORS = {DONE: "\x1b[32m", FAILED: "\x1b[31m"}
BOLD = "\x1b[1m"
RESET = "\x1b[0m"


class NodeRow(NamedTuple):
    name: str
    # The current step, DONE or FAILED.
    status: str
    timer: str
    detail: str = ""


def render_frame(
    rows: Iterable[NodeRow], total: str, width: int, height: int, color: bool
) -> list[str]:
    """If not all rows fit, active nodes come before failed ones, and later rows before earlier."""
    # The last column stays empty, so that no terminal wraps a line. The cursor and the total take
    # one line each. The terminal may have shrunk to any size since the run started.
    width, room = max(1, width - 1), max(1, min(height - 1, MAX_LINES) - 1)
    shown = sorted(rows, key=lambda row: (row.status not in COLORS, row.status == FAILED))[-room:]
    room -= len(shown)
    status_width = max((len(row.status) for row in shown), default=0)
    timer_width = max((len(row.timer) for row in shown), default=0)
    name_width = max((len(row.name) for row in shown), default=0)
    name_width = max(1, min(name_width, width // 2, width - status_width - timer_width - 4))

    lines = []
    for row in shown:
        name = _shorten_name(row.name, name_width)
        columns = f"{name:<{name_width}}  {row.status:<{status_width}}  {row.timer:>{timer_width}}"
        texts = [f"{columns}  {row.detail}".rstrip()]
        if len(texts[0]) > width and 0 < len(below := _wrap_detail(row.detail, width)) <= room:
            texts = [columns.rstrip(), *below]
            room -= len(below)
        lines += [(text, COLORS.get(row.status, "")) for text in texts]

    frame = []
    for text, style in [*lines, (total, BOLD)]:
        line = text if len(text) <= width else f"{text[: width - 1]}…"
        frame.append(f"{style}{line}{RESET}" if color and style else line)
    return frame


def _wrap_detail(detail: str, width: int) -> list[str]:
    lines = textwrap.wrap(
        detail,
        max(width - 2, 1),
        break_on_hyphens=False,
        max_lines=MAX_DETAIL_LINES,
        placeholder="…",
    )
    return [f"  {line}" for line in lines]


def _shorten_name(name: str, width: int) -> str:
    """Cut out the middle of a long name, because names tend to differ at one of their ends."""
    if len(name) <= width:
        return name
    tail_length = width // 2
    return f"{name[: width - tail_length - 1]}…{name[len(name) - tail_length :]}"

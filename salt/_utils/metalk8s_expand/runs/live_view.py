"""The lines of a running run for a terminal: active nodes, finished nodes above, the overall count.

A terminal rewrites these lines, so they are never more than it has. What has no room is counted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.console.formatting import format_duration

# More lines than this are not read while they change.
MAX_LINES = 60
MIN_WIDTH = 40
MIN_HEIGHT = 6
GREEN = "\x1b[32m"
RED = "\x1b[31m"
BOLD = "\x1b[1m"
PLAIN = "\x1b[0m"


@dataclass(frozen=True)
class ActiveNode:
    """A node in work: its step, the seconds of the step, and what it reported last."""

    name: str
    step: str
    seconds: float
    detail: str = ""


@dataclass(frozen=True)
class FinishedNode:
    """A node whose work has ended: ``failure`` is the reason, empty after a success."""

    name: str
    seconds: float
    failure: str = ""


@dataclass(frozen=True)
class LiveView:
    """A run at one moment. ``total`` is the number of its nodes, 0 if it is unknown.

    ``finished`` counts all nodes whose work has ended, also those that ``ended`` does not name.
    ``elapsed`` is in seconds.
    """

    active: Sequence[ActiveNode] = ()
    ended: Sequence[FinishedNode] = ()
    finished: int = 0
    failed: int = 0
    total: int = 0
    elapsed: float = 0.0


def render_live_view(view: LiveView, width: int, height: int, color: bool) -> list[str]:
    """Return the lines for a terminal of this size."""
    room = max(1, min(height - 1, MAX_LINES) - 1)
    active = list(view.active)
    # Each active node has a line if that is possible.
    shown_active = active if len(active) <= room else active[: room - 1]
    # The last of these have the rest: failed nodes, then the newest others.
    by_weight = sorted(view.ended, key=lambda item: bool(item.failure))
    rest = room - len(shown_active) - 2
    chosen = {item.name for item in by_weight[-rest:]} if rest > 0 else set()
    ended = [item for item in view.ended if item.name in chosen]
    names = [item.name for item in shown_active] + [item.name for item in ended]
    name_width = min(max(map(len, names), default=0), width // 3)

    def about(node: ActiveNode | FinishedNode, text: str) -> str:
        return f"{_cut(node.name, name_width).ljust(name_width)}  {text}"

    lines = []
    hidden = view.finished - len(ended)
    if ended and hidden > 0:
        lines.append((f"{hidden} more {'node is' if hidden == 1 else 'nodes are'} finished", ""))
    for done in ended:
        if done.failure:
            lines.append((about(done, f"FAILED: {done.failure}"), RED))
        else:
            lines.append((about(done, f"done in {format_duration(round(done.seconds))}"), GREEN))
    for item in shown_active:
        detail = f": {item.detail}" if item.detail else ""
        text = f"{item.step} {format_duration(round(item.seconds))}{detail}"
        lines.append((about(item, text), ""))
    if len(active) > len(shown_active):
        lines.append((f"{len(active) - len(shown_active)} more nodes are in work", ""))
    lines.append((_total_line(view), BOLD))
    # The last column stays free, so that no terminal wraps a line.
    cut = [(_cut(text, width - 1), style) for text, style in lines]
    return [f"{style}{text}{PLAIN}" if color and style else text for text, style in cut]


def _total_line(view: LiveView) -> str:
    of = f" of {view.total}" if view.total else ""
    words = [f"{view.finished}{of} nodes finished"]
    if view.failed:
        words.append(f"{view.failed} FAILED")
    if view.active:
        words.append(f"{len(view.active)} in work")
    waiting = view.total - view.finished - len(view.active)
    if view.total and waiting > 0:
        words.append(f"{waiting} waiting")
    words.append(format_duration(round(view.elapsed)))
    return ", ".join(words)


def _cut(text: str, width: int) -> str:
    return text if len(text) <= width else text[: max(0, width - 1)] + "…"

"""Show each node's current step on terminal lines that are redrawn in place.

The display has no thread of its own, because Salt forks to start a job. Instead, the run's clock
redraws it while the run sleeps between polls.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from typing import TextIO

from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.terminal import RedrawnLines, can_rewrite, has_color
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.journal.record import JournalRecord, StepInProgress
from metalk8s_expand.runs.output.lines import START_MESSAGES, format_timer
from metalk8s_expand.runs.output.live_view import DONE, FAILED, NodeRow, render_frame

# Nobody reads faster than this, and the run has other work to do.
REDRAW_INTERVAL_S = 0.2
# Smaller terminals get plain progress lines instead.
MIN_WIDTH = 40
MIN_HEIGHT = 6

RecordSource = Callable[[], JournalRecord | None]


def open_display(stream: TextIO, get_record: RecordSource) -> LiveDisplay | None:
    """Return None if the stream cannot redraw lines, or if the terminal is too small."""
    if not can_rewrite(stream, os.environ):
        return None
    block = RedrawnLines(stream)
    is_large_enough = block.size.columns >= MIN_WIDTH and block.size.lines >= MIN_HEIGHT
    return LiveDisplay(block, get_record) if is_large_enough else None


class LiveDisplay:
    """Draws from the journal's record, so that it can also follow the run of another process."""

    def __init__(self, block: RedrawnLines, get_record: RecordSource) -> None:
        # The number of nodes in the run, or 0 if it is unknown.
        self.total = 0
        self.block = block
        self._get_record = get_record
        self._owner = (os.getpid(), threading.get_ident())
        self._last_draw_at = -math.inf
        self._details: dict[str, str] = {}
        # The journal learns of a step later, and never of the SSH and preflight checks.
        self._announced_steps: dict[str, StepInProgress] = {}
        self._start_times: dict[str, float] = {}
        self._succeeded: dict[str, NodeRow] = {}

    def set_detail(self, node: str, detail: str) -> None:
        self._details[node] = escape_control_chars(detail)

    def start_step(self, node: str, step: str, now: float) -> None:
        self._announced_steps[node] = StepInProgress(step, now)
        if len(self._announced_steps) == 1:
            # The step may block for minutes, so the frame before it must not be skipped.
            self._last_draw_at = -math.inf

    def end_step(self, node: str) -> None:
        """The node stays on the display for as long as the journal lists it as in progress."""
        self._announced_steps.pop(node, None)

    def draw(self, now: float, force: bool = False) -> None:
        """Redraw, unless the last frame is recent, or the caller is another thread or process."""
        is_due = force or abs(now - self._last_draw_at) >= REDRAW_INTERVAL_S
        is_owner = self._owner == (os.getpid(), threading.get_ident())
        if not is_due or not is_owner or (record := self._get_record()) is None:
            return
        self._last_draw_at = now
        self._track_successes(record, now)
        failures = record.collect(lambda node: node.failure)
        steps = record.current_steps | self._announced_steps

        rows = [row for name, row in self._succeeded.items() if name not in failures]
        for name, reason in failures.items():
            rows.append(NodeRow(name, FAILED, "", escape_control_chars(reason)))
        for name, step in steps.items():
            detail = self._details.get(name) or START_MESSAGES.get(step.step, "")
            rows.append(NodeRow(name, step.step, format_timer(now - step.since), detail))

        finished = record.finished + len(failures)
        count = f"{finished}/{self.total}" if self.total else format_count(finished, "node")
        total = f"[{format_timer(now - record.started)}] {count} finished"
        total += f", {len(failures)} {FAILED}" if failures else ""
        total += f", {len(steps)} in progress" if steps else ""
        width, height = self.block.size
        self.block.draw(render_frame(rows, total, width, height, has_color(os.environ)))

    def _track_successes(self, record: JournalRecord, now: float) -> None:
        """The record only counts them, so they are the nodes that have left it without failing."""
        for name, step in record.current_steps.items():
            self._start_times.setdefault(name, step.since)
        for name in [name for name in self._start_times if not record.get(name).step]:
            started_at = self._start_times.pop(name)
            self._announced_steps.pop(name, None)
            if record.get(name).failure is None and len(self._succeeded) < record.finished:
                self._succeeded[name] = NodeRow(name, DONE, format_timer(now - started_at))

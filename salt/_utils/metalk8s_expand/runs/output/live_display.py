"""Show the progress of adding or removing nodes as terminal lines that are redrawn in place.

The nodes and their steps mostly come from the journal.
The display has no thread of its own, because Salt forks to start a job. Instead, the run's clock
redraws it while the run sleeps between polls.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Mapping
from typing import TextIO

from metalk8s_expand.platform.console.terminal import RedrawnLines, can_rewrite, has_color
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.journal.record import JournalRecord, StepInProgress
from metalk8s_expand.runs.output.live_view import (
    MIN_HEIGHT,
    MIN_WIDTH,
    ActiveNode,
    FinishedNode,
    LiveView,
    render_live_view,
)
from metalk8s_expand.runs.steps import StepName

# Nobody reads faster than this, and the run has other work to do.
REDRAW_INTERVAL_S = 0.2
# The text to show next to a step until the step reports a progress message.
DEFAULT_DETAILS: Mapping[str, str] = {
    StepName.CHECK_SSH: "checking the host over SSH",
    StepName.PREFLIGHT: "collecting host facts",
    StepName.RECONNECT: "waiting for the minion to respond",
    StepName.PREPARE: "starting the orchestration",
    StepName.HEALTH: "waiting for a healthy control plane",
    StepName.DEPLOY: "starting the orchestration",
    StepName.VERIFY: "checking the node's health",
    StepName.LEAVE_REGISTRY: "waiting for the registry agent to release its archives",
    StepName.DRAIN: "evicting Pods",
    StepName.OUT_OF_SERVICE: "releasing its Pods and volumes",
    StepName.API_SERVER: "stopping the API server",
    StepName.MEMBER: "removing the etcd member",
    StepName.RESET: "stopping services and wiping the host",
}


def open_display(stream: TextIO) -> LiveDisplay | None:
    """Return None if the stream cannot redraw lines, or if the terminal is too small."""
    if not can_rewrite(stream, os.environ):
        return None
    block = RedrawnLines(stream)
    if block.size.columns < MIN_WIDTH or block.size.lines < MIN_HEIGHT:
        return None
    return LiveDisplay(block, has_color(os.environ))


class LiveDisplay:
    """A block of terminal lines, redrawn in place, that shows each node's current step.

    Only the thread that created the display can draw it.
    """

    def __init__(self, block: RedrawnLines, color: bool) -> None:
        # The number of nodes in the run, or 0 if it is unknown.
        self.total = 0
        self._block = block
        self._color = color
        self._thread_id = threading.get_ident()
        self._pid = os.getpid()
        self._last_draw_at = -math.inf
        self._details: dict[str, str] = {}
        # The steps passed to ``start_step``, by node. The SSH and preflight checks are shown from
        # here, because the journal does not record them.
        self._announced_steps: dict[str, StepInProgress] = {}
        self._node_start_times: dict[str, float] = {}
        self._finished: dict[str, FinishedNode] = {}

    def set_detail(self, node: str, detail: str) -> None:
        self._details[node] = escape_control_chars(detail)

    def start_step(self, node: str, step: str, now: float) -> None:
        self._details.pop(node, None)
        self._announced_steps[node] = StepInProgress(step, now)
        if len(self._announced_steps) == 1:
            # The step may block for minutes, so the frame before it must not be skipped.
            self._last_draw_at = -math.inf

    def end_step(self, node: str) -> None:
        """The node stays on the display for as long as the journal lists it as in progress."""
        self._announced_steps.pop(node, None)

    def draw(self, record: JournalRecord, now: float, force: bool = False) -> None:
        """Redraw, unless the last frame is recent, or the caller is another thread or process."""
        if threading.get_ident() != self._thread_id or os.getpid() != self._pid:
            return
        if not force and abs(now - self._last_draw_at) < REDRAW_INTERVAL_S:
            return
        self._last_draw_at = now
        self._track_finished_nodes(record, now)
        size = self._block.size
        view = self._build_view(record, now)
        self._block.draw(render_live_view(view, size.columns, size.lines, self._color))

    def erase(self) -> None:
        """Remove the display until the next ``draw``, so that an ordinary line can be printed."""
        self._block.erase()

    def close(self) -> None:
        """Leave the last frame on the terminal."""
        self._block.leave()

    def _track_finished_nodes(self, record: JournalRecord, now: float) -> None:
        """Add the nodes that have finished since the last redraw to ``self._finished``.

        ``record`` names the failed nodes, but has only the number of successful ones. A node is
        taken to have succeeded if it has disappeared from ``record.steps`` without failing.
        """
        known_successes = sum(not node.failure for node in self._finished.values())
        new_successes = record.finished - known_successes
        for name, step in record.current_steps.items():
            self._node_start_times.setdefault(name, step.since)

        departed_names = [name for name in self._node_start_times if not record.get(name).step]
        for name in departed_names:
            started_at = self._node_start_times.pop(name)
            self._announced_steps.pop(name, None)
            if record.get(name).failure is None and new_successes > 0:
                new_successes -= 1
                self._finished[name] = FinishedNode(name, now - started_at)
        for name, reason in record.collect(lambda node: node.failure).items():
            self._finished[name] = FinishedNode(name, 0.0, escape_control_chars(reason))

    def _build_view(self, record: JournalRecord, now: float) -> LiveView:
        # A step is announced before the journal records it.
        steps = {**record.current_steps, **self._announced_steps}
        active = []
        for name, step in steps.items():
            detail = self._details.get(name) or DEFAULT_DETAILS.get(step.step, "")
            active.append(ActiveNode(name, step.step, max(0.0, now - step.since), detail))
        failed = len(record.collect(lambda node: node.failure))
        return LiveView(
            active=active,
            ended=list(self._finished.values()),
            finished=record.finished + failed,
            failed=failed,
            total=self.total,
            elapsed=now - record.started,
        )

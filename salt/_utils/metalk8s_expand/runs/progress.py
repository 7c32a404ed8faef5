"""Print the progress of a run to stderr, so that stdout stays one document.

On a terminal ``LiveDisplay`` rewrites its lines. Elsewhere each step is a line. The display has no
thread, because Salt forks to start a job: the clock of the run calls it between two looks.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.console.salt_output import is_salt_run
from metalk8s_expand.console.terminal import TerminalBlock, can_rewrite, has_color
from metalk8s_expand.runs import events
from metalk8s_expand.runs.events import Event
from metalk8s_expand.runs.journal_record import JournalRecord
from metalk8s_expand.runs.live_view import (
    MIN_HEIGHT,
    MIN_WIDTH,
    ActiveNode,
    FinishedNode,
    LiveView,
    render_live_view,
)
from metalk8s_expand.runs.lock_holder import format_run_id
from metalk8s_expand.runs.steps import StepName
from metalk8s_expand.sanitize import escape_control_chars

# Seconds between two pictures: an operator reads no faster, and a run has other work.
PACE_S = 0.2
# What a step waits for, if it has reported nothing.
WAITS: Mapping[str, str] = {
    StepName.CHECK_SSH: "waits for the host to answer over SSH",
    StepName.PREFLIGHT: "waits for the facts of the host",
    StepName.RECONNECT: "waits for the minion to answer",
    StepName.PREPARE: "waits for the orchestration",
    StepName.HEALTH: "waits for a healthy control plane",
    StepName.DEPLOY: "waits for the orchestration",
    StepName.VERIFY: "waits for the node to be as declared",
    StepName.LEAVE_REGISTRY: "waits for the registry agent to release its archives",
    StepName.DRAIN: "waits for the Pods to leave",
}
CLUSTER = "cluster"
# A line of ``Progress`` in the journal of a run that another process follows.
_LINE = re.compile(r"\[ *[\d.]+ s\] (?P<node>\S+) +(?P<step>[^\s:]+): (?P<what>.*)")
# The display shows the step and its seconds by itself.
_STEP_BOUNDS = re.compile(r"started$|done in |(?:FAILED|stopped) after ")


def open_display() -> LiveDisplay | None:
    """Return a display on the terminal of this process, or None if lines cannot be rewritten."""
    if not can_rewrite(sys.stderr, os.environ):
        return None
    block = TerminalBlock(sys.stderr)
    if block.size.columns < MIN_WIDTH or block.size.lines < MIN_HEIGHT:
        return None
    return LiveDisplay(block, has_color(os.environ))


class LiveDisplay:
    """The picture of one run. Only the thread that opened it draws."""

    def __init__(self, block: TerminalBlock, color: bool) -> None:
        self.total = 0
        self._block = block
        self._color = color
        self._thread = threading.get_ident()
        self._process = os.getpid()
        self._drawn_at = float("-inf")
        self._details: dict[str, str] = {}
        # Steps of nodes before the journal has them: the host checks.
        self._checks: dict[str, tuple[str, float]] = {}
        self._first_seen: dict[str, float] = {}
        self._ended: dict[str, FinishedNode] = {}

    def note(self, node: str, what: str) -> None:
        """Remember what the step of a node reported last."""
        self._details[node] = escape_control_chars(what)

    def step_started(self, node: str, step: str, now: float) -> None:
        self._details.pop(node, None)
        self._checks[node] = (step, now)

    def step_ended(self, node: str) -> None:
        """Show a step no longer, unless the journal has it."""
        self._checks.pop(node, None)

    def draw(self, record: JournalRecord, now: float, at_once: bool = False) -> None:
        """Rewrite the lines for this record; ``now`` is in seconds since the epoch."""
        if threading.get_ident() != self._thread or os.getpid() != self._process:
            return
        if not at_once and abs(now - self._drawn_at) < PACE_S:
            return
        self._drawn_at = now
        # Record which nodes have ended since the last picture.
        done = record.finished
        for item in self._ended.values():
            done -= not item.failure
        for name, step in record.doing_now.items():
            self._first_seen.setdefault(name, step.since)
        for name in [name for name in self._first_seen if name not in record.nodes]:
            since = self._first_seen.pop(name)
            self._checks.pop(name, None)
            if name not in record.failed and done > 0:
                done -= 1
                self._ended[name] = FinishedNode(name, now - since)
        for name, reason in record.failed.items():
            self._ended[name] = FinishedNode(name, 0.0, escape_control_chars(reason))
        size = self._block.size
        view = self._view(record, now)
        self._block.draw(render_live_view(view, size.columns, size.lines, self._color))

    def make_room(self) -> None:
        """Remove the lines, so that a line can follow that stays."""
        self._block.erase()

    def close(self) -> None:
        """Leave the last picture on the terminal, and draw no longer."""
        self._block.leave()

    def _view(self, record: JournalRecord, now: float) -> LiveView:
        steps = [(name, step.step, step.since) for name, step in record.doing_now.items()]
        steps += [(name, *self._checks[name]) for name in self._checks if name not in record.nodes]
        active = []
        for name, step, since in steps:
            # What the step reported last, or what it waits for.
            detail = self._details.get(name) or WAITS.get(step, "")
            active.append(ActiveNode(name, step, max(0.0, now - since), detail))
        return LiveView(
            active,
            list(self._ended.values()),
            record.finished + len(record.failed),
            len(record.failed),
            self.total,
            now - record.started,
        )


class Progress:
    """The progress of a run.

    It prints lines only for an operator in a terminal, not if a job or a program started the run.
    """

    def __init__(self, opts: Mapping[str, Any], clock: Clock) -> None:
        self._heard = is_salt_run(opts)
        self._clock = clock
        self.started, self._began = clock.now(), clock.monotonic()
        # The ID of the run; the lock gives it.
        self.run = format_run_id(self.started)
        # Receives each line even without a terminal.
        self.listener: Callable[[str], None] = lambda line: None
        # Receives events while the run holds the lock. A command that only reads sends no events.
        self.bus: Callable[[str, Mapping[str, Any]], object] = lambda tag, payload: None
        self._display: LiveDisplay | None = None
        self._record: Callable[[], JournalRecord | None] = lambda: None

    def __call__(self, node: str, step: str, what: str) -> None:
        """Print one line: seconds since the start, node or ``cluster``, step and its result."""
        text = escape_control_chars(
            f"[{self.elapsed():6.1f} s] {node or CLUSTER:<16} {step}: {what}"
        )
        if self._display is None or not node:
            self.line(text)
            return
        self.listener(text)
        if not _STEP_BOUNDS.match(what):
            self._display.note(node, what)
        self.tick()

    def restart(self) -> None:
        """Let the run start now. Nothing was printed for it and no event was sent yet."""
        self.started, self._began = self._clock.now(), self._clock.monotonic()

    def event(self, event: Event) -> None:
        self.bus(*event)

    def step(
        self,
        node: str,
        step: str,
        state: str,
        elapsed: float = 0.0,
        job: str | None = None,
        error: BaseException | None = None,
    ) -> None:
        """Send the event of a step of a node; see ``events.step``."""
        if self._display is not None:
            if state == events.STARTED and not job:
                self._display.step_started(node, step, self._clock.now())
            elif state != events.STARTED:
                self._display.step_ended(node)
            self.tick()
        self.event(events.build_step_event(self.run, node, step, state, elapsed, job, error))

    def line(self, text: str) -> None:
        """Print one line, with its control characters as escapes."""
        text = escape_control_chars(text)
        self.listener(text)
        # The run continues if the terminal is closed.
        with suppress(OSError):
            if self._heard:
                if self._display is not None:
                    self._display.make_room()
                try:
                    print(text, file=sys.stderr, flush=True)
                except RuntimeError:
                    # A signal handler may have interrupted another line.
                    os.write(2, f"\n{text}\n".encode())

    def show(self, record: Callable[[], JournalRecord | None]) -> None:
        """Show this run in lines that are rewritten, if this process has such a terminal."""
        self._record = record
        if self._heard and self._display is None:
            self._display = open_display()

    def expect(self, nodes: int) -> None:
        """Show on how many nodes the run works."""
        if self._display is not None:
            self._display.total = nodes

    def tick(self) -> None:
        """Rewrite the lines of the run. The clock calls it while the run sleeps."""
        record = self._record() if self._display is not None else None
        if self._display is not None and record is not None:
            self._display.draw(record, self._clock.now())

    def close(self) -> None:
        """Draw the last lines, which stay on the terminal."""
        display, record = self._display, self._record()
        self._display = None
        if display is not None:
            if record is not None:
                display.draw(record, self._clock.now(), at_once=True)
            display.close()

    def follow_line(self, text: str) -> None:
        """Print a line of another process's run, or show it at its node."""
        match = _LINE.fullmatch(text)
        if self._display is None or match is None or match["node"] == CLUSTER:
            self.line(text)
        elif _STEP_BOUNDS.match(match["what"]):
            self._display.note(match["node"], "")
        else:
            self._display.note(match["node"], match["what"])

    def elapsed(self) -> float:
        return self._clock.monotonic() - self._began

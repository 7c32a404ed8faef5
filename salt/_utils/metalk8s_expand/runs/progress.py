"""Report the progress of a command on stderr, in the journal and on Salt's event bus.

The journal is the ConfigMap from which other processes follow a run (one execution of a command
that adds or removes nodes). Progress goes to stderr, so that stdout contains only the result. A
terminal gets a live display that is redrawn in place; anything else gets one line per message.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.runs.events import Event, StepState, build_step_event
from metalk8s_expand.runs.journal_record import JournalRecord
from metalk8s_expand.runs.live_display import LiveDisplay, open_display
from metalk8s_expand.runs.lock_holder import format_run_id
from metalk8s_expand.runs.log_lines import CLUSTER, LogLine, NodeUpdate
from metalk8s_expand.salt_calls.terminal_logs import is_salt_run
from metalk8s_expand.sanitize import escape_control_chars

STDERR_FILENO = 2


class Progress:
    """Reports the progress of one command.

    It prints only under ``salt-run``, not when a job or another program started the command.
    """

    def __init__(self, opts: Mapping[str, Any], clock: Clock) -> None:
        self._should_print = is_salt_run(opts)
        self._clock = clock
        # When the run started, in seconds since the epoch.
        self.started = clock.now()
        self._started_monotonic = clock.monotonic()
        # The run ID. It is provisional until the run acquires the lock, which assigns the real one.
        self.run = format_run_id(self.started)
        # Receives every line, whether or not it is printed.
        self.listener: Callable[[LogLine], None] = lambda line: None
        # Sends an event on Salt's event bus. It is set only while the command holds the lock, so
        # read-only commands send no events.
        self.bus: Callable[[str, Mapping[str, Any]], object] = lambda tag, payload: None
        self._display: LiveDisplay | None = None
        self._get_record: Callable[[], JournalRecord | None] = lambda: None

    def __call__(
        self, node: str, step: str, message: str, *, is_step_boundary: bool = False
    ) -> None:
        """Report a message about a step of a node, or of the cluster if ``node`` is empty.

        Set ``is_step_boundary`` for a message that announces the start or end of the step. The
        live display omits those, because it already shows each step and its duration.
        """
        text = f"[{self.elapsed():6.1f} s] {node or CLUSTER:<16} {step}: {message}"
        if not node:
            self.line(text)
            return

        update = NodeUpdate(node, "" if is_step_boundary else message)
        line = LogLine(escape_control_chars(text), update)
        self.listener(line)
        if self._display is None:
            self._print(line.text)
            return
        if not is_step_boundary:
            self._display.set_detail(node, message)
        self.tick()

    def restart(self) -> None:
        """Reset the time from which progress is measured. Call this before any line or event."""
        self.started = self._clock.now()
        self._started_monotonic = self._clock.monotonic()

    def elapsed(self) -> float:
        """Return the seconds since the start of the run."""
        return self._clock.monotonic() - self._started_monotonic

    def event(self, event: Event) -> None:
        """Send an event on Salt's event bus.

        This does nothing until the command has acquired the cluster-wide lock.
        """
        tag, payload = event
        self.bus(tag, payload)

    def step(
        self,
        node: str,
        step: str,
        state: StepState,
        elapsed: float = 0.0,
        job: str | None = None,
        error: BaseException | None = None,
    ) -> None:
        """Announce on Salt's event bus and the live display that a step has started or ended."""
        if self._display is not None:
            if state != StepState.STARTED:
                self._display.end_step(node)
            elif not job:
                # A second "started" event only announces the job of a step that is already shown.
                self._display.start_step(node, step, self._clock.now())
            self.tick()
        self.event(build_step_event(self.run, node, step, state, elapsed, job, error))

    def line(self, text: str) -> None:
        """Print a line that is not about a particular node, escaping control characters."""
        text = escape_control_chars(text)
        self.listener(LogLine(text))
        self._print(text)

    def follow_line(self, line: LogLine) -> None:
        """Show a progress line of a run in another process, as ``status follow=True`` does.

        If there is a live display, a line about a node updates that node's row instead of being
        printed.
        """
        if self._display is None or line.update is None:
            self.line(line.text)
        else:
            self._display.set_detail(line.update.node, line.update.detail)

    def start_display(self, get_record: Callable[[], JournalRecord | None]) -> None:
        """Start showing progress as lines that are redrawn in place, if stderr is a terminal.

        ``get_record`` is called before each redraw, and returns the run's journal, which lists the
        current step of each node.
        """
        self._get_record = get_record
        if self._should_print and self._display is None:
            self._display = open_display(sys.stderr)

    def set_node_count(self, node_count: int) -> None:
        """Tell the live display how many nodes the run will process."""
        if self._display is not None:
            self._display.total = node_count

    def tick(self) -> None:
        """Redraw the progress lines on the terminal. The clock calls this while it sleeps."""
        if self._display is None:
            return
        record = self._get_record()
        if record is not None:
            self._display.draw(record, self._clock.now())

    def close(self) -> None:
        """Draw the last frame of the live display, and leave it on the terminal."""
        display = self._display
        if display is None:
            return
        self._display = None
        record = self._get_record()
        if record is not None:
            display.draw(record, self._clock.now(), force=True)
        display.close()

    def _print(self, text: str) -> None:
        if not self._should_print:
            return
        # A closed terminal must not abort the run.
        with suppress(OSError):
            if self._display is not None:
                self._display.erase()
            try:
                print(text, file=sys.stderr, flush=True)
            except RuntimeError:
                # We are in a signal handler that interrupted another write to the same stream.
                os.write(STDERR_FILENO, f"\n{text}\n".encode())

"""Report the progress of a command on stderr, in the journal and on Salt's event bus.

Progress goes to stderr, so that stdout contains only the result. A terminal gets a live display;
anything else gets one line per message.

The debug log also has these lines. Scripts read them, so their format is stable::

    step node=cp-1 name=deploy event=started
    step node=cp-1 name=deploy event=job job=20261227141154982319
    step node=cp-1 name=deploy event=done seconds=41.5

The last event can also be ``failed``. ``METALK8S_EXPAND_TRACE=1`` prints them at any log level.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.platform.clock import Clock, collect_problems
from metalk8s_expand.platform.console.formatting import format_duration
from metalk8s_expand.platform.console.salt_output import adapt_text
from metalk8s_expand.platform.messages import Message, Notice
from metalk8s_expand.platform.salt.in_process.terminal import is_salt_run
from metalk8s_expand.platform.sanitize import escape_control_chars, sanitize
from metalk8s_expand.runs.locking.holder import format_run_id
from metalk8s_expand.runs.output.events import Event, StepState, build_step_event
from metalk8s_expand.runs.output.lines import CLUSTER, LogLine, NodeUpdate, format_timer
from metalk8s_expand.runs.output.live_display import LiveDisplay, RecordSource, open_display

log = logging.getLogger(__name__)

STDERR_FILENO = 2
TRACE_VARIABLE = "METALK8S_EXPAND_TRACE"
# The step name of a message that must stay on the terminal.
WARNING = "warning"
# One long node name must not push every message to the right.
MAX_NAME_WIDTH = 24
# Most waits end sooner than this, and need no line.
FIRST_LINE_S = 15.0
# The pause between two lines about a wait doubles, up to this limit.
MAX_PAUSE_S = 240.0
MAX_PROBLEM_LENGTH = 240


class Progress:
    """Prints only under ``salt-run``, not when a job or another program started the command."""

    def __init__(self, opts: Mapping[str, Any], clock: Clock) -> None:
        self._should_print = is_salt_run(opts)
        self._clock = clock
        self._name_width = len(CLUSTER)
        self._nodes_with_detail: set[str] = set()
        self._display: LiveDisplay | None = None
        self.restart()
        # The run ID. It is provisional until the run acquires the lock, which assigns the real one.
        self.run = format_run_id(self.started)
        # Receives every line, whether or not it is printed.
        self.listener: Callable[[LogLine], None] = lambda line: None
        # It is set only while the command holds the lock, so read-only commands send no events.
        self.bus: Callable[[str, Mapping[str, Any]], object] = lambda tag, payload: None

    def restart(self) -> None:
        """Reset the time from which progress is measured. Call this before any line or event."""
        self.started = self._clock.now()
        self._started_monotonic = self._clock.monotonic()

    def elapsed(self) -> float:
        return self._clock.monotonic() - self._started_monotonic

    def __call__(
        self, node: str, step: str, message: str | Message, *, is_step_boundary: bool = False
    ) -> None:
        """Report a message about a step of a node, or of the cluster if ``node`` is empty.

        The live display omits the start or end of a step, because it already shows each step.
        """
        update = NodeUpdate(node, "" if is_step_boundary else str(message))
        is_in_row = node and step != WARNING
        self._publish(LogLine(self._format(node, step, message), update if is_in_row else None))

    def set_detail(self, node: str, step: str, detail: str | Message) -> None:
        """Show what a step is doing right now on the live display, and in the debug log."""
        log.debug("%s %s: %s", node or CLUSTER, step, escape_control_chars(detail))
        if node:
            self._publish(LogLine("", NodeUpdate(node, str(detail))))

    def report_wait(self, node: str, step: str, reason: str, waited_s: float) -> None:
        text = self._format(node, step, f"{reason} ({format_duration(round(waited_s))} so far)")
        self._publish(LogLine(text, NodeUpdate(node, reason) if node else None))

    def line(self, text: str | Message) -> None:
        """Print a line that has no time and no node."""
        self._publish(LogLine(escape_control_chars(text)))

    def follow_line(self, line: LogLine) -> None:
        """Show a line of a run in another process, as ``status follow=True`` does."""
        if self._display and line.update:
            self._display.set_detail(line.update.node, line.update.detail)
        elif line.text:
            self.line(line.text)

    def event(self, event: Event) -> None:
        self.bus(*event)

    def step(
        self,
        node: str,
        step: str,
        state: StepState,
        elapsed: float = 0.0,
        job: str | None = None,
        error: BaseException | None = None,
    ) -> None:
        """Announce the start or end of a step in the debug log, the live display and an event."""
        if state != StepState.STARTED:
            self._log_step(node, step, f"{state.value} seconds={elapsed:.1f}")
            if self._display:
                self._display.end_step(node)
        elif not job:
            # A second "started" event only announces the job of a step that is already shown.
            self._log_step(node, step, state.value)
            if node in self._nodes_with_detail:
                # As a line, this also clears the last step's detail for those who follow the run.
                self._publish(LogLine("", NodeUpdate(node)))
            if self._display:
                self._display.start_step(node, step, self._clock.now())
        self.tick()
        self.event(build_step_event(self.run, node, step, state, elapsed, job, error))

    def log_job(self, node: str, step: str, job: str) -> None:
        self._log_step(node, step, f"job job={job}")

    def align_names(self, nodes: Iterable[str]) -> None:
        self._name_width = min(max(map(len, [CLUSTER, *nodes])), MAX_NAME_WIDTH)

    def start_display(self, get_record: RecordSource) -> None:
        """Redraw the steps in the run's journal in place from here on, if stderr is a terminal."""
        if self._should_print:
            self._display = open_display(sys.stderr, get_record)

    def set_node_count(self, node_count: int) -> None:
        if self._display:
            self._display.total = node_count

    def tick(self) -> None:
        """Redraw the live display. The clock calls this while it sleeps."""
        if self._display:
            self._display.draw(self._clock.now())

    def close(self) -> None:
        """Draw the last frame of the live display, and leave it on the terminal."""
        display, self._display = self._display, None
        if display:
            display.draw(self._clock.now(), force=True)
            display.block.leave()

    def _format(self, node: str, step: str, message: str | Message) -> str:
        """For example: ``[01:05] cp-1     etcd: added as a learner``."""
        name = f"{node or CLUSTER:<{self._name_width}}"
        text = ("" if step in ("", CLUSTER) else f"{step}: ") + str(message)
        return escape_control_chars(f"[{format_timer(self.elapsed())}] {name}  {text}")

    def _publish(self, line: LogLine) -> None:
        """Pass a line to the listener, and either print it or update its node's live row."""
        self.listener(line)
        update = line.update
        if update and update.detail:
            self._nodes_with_detail.add(update.node)
        elif update:
            self._nodes_with_detail.discard(update.node)
        if self._display and update:
            self._display.set_detail(update.node, update.detail)
            self.tick()
        elif line.text:
            self._print(adapt_text(line.text))

    def _log_step(self, node: str, step: str, event: str) -> None:
        text = escape_control_chars(f"step node={node} name={step} event={event}")
        log.debug("%s", text)
        if os.environ.get(TRACE_VARIABLE) == "1":
            self._print(text)

    def _print(self, text: str) -> None:
        if not self._should_print:
            return
        # A closed terminal must not abort the run.
        with suppress(OSError):
            if self._display:
                self._display.block.erase()
            try:
                print(text, file=sys.stderr, flush=True)
            except RuntimeError:
                # We are in a signal handler that interrupted another write to the same stream.
                os.write(STDERR_FILENO, f"\n{text}\n".encode())


@dataclass
class WaitNotice:
    """Reports the reason for one wait.

    The live display always shows the current reason. Without it, a line is printed once the wait
    has lasted ``first_line_s``, and again whenever its duration has doubled.
    """

    progress: Progress
    clock: Clock
    node: str
    step: str
    first_line_s: float = FIRST_LINE_S

    def __post_init__(self) -> None:
        self._started_at = self.clock.monotonic()
        self._next_line_s = self.first_line_s
        self._reason = ""

    def update(self, reason: str | Message) -> None:
        """Set the current reason, such as "waiting for the lock". Call this on every poll."""
        if str(reason) != self._reason:
            self._reason = str(reason)
            self.progress.set_detail(self.node, self.step, self._reason)
        waited_s = self.clock.monotonic() - self._started_at
        if waited_s >= self._next_line_s:
            self.progress.report_wait(self.node, self.step, self._reason, waited_s)
        while self._next_line_s <= waited_s:
            self._next_line_s += min(self._next_line_s, MAX_PAUSE_S)

    def watch(
        self, find_problems: Callable[[], Sequence[Notice]]
    ) -> Callable[[], Sequence[Notice]]:
        """Wrap a polled check, so that its problems are reported as the reason for the wait."""

        def find_and_report() -> Sequence[Notice]:
            if problems := collect_problems(find_problems):
                self.update(describe_problems(problems))
            return problems

        return find_and_report


def describe_problems(problems: Sequence[Notice]) -> str:
    """Describe a wait by the first of the problems that keep it from ending."""
    rest = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return f"waiting: {sanitize(problems[0], MAX_PROBLEM_LENGTH)}{rest}"

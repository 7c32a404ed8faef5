"""Tell the operator what a long wait is waiting for, without flooding the output."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from metalk8s_expand.platform.clock import Clock, collect_problems
from metalk8s_expand.platform.hints import Message
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.output.progress import Progress

# Most waits end sooner than this, and need no line.
FIRST_LINE_S = 15.0
# The pause between two lines doubles, up to this limit.
MAX_PAUSE_S = 240.0
MAX_PROBLEM_LENGTH = 240


class WaitNotice:
    """Reports the reason for one wait.

    The live display always shows the current reason. Without it, a line is printed once the wait
    has lasted ``first_line_s``, and again whenever its duration has doubled.
    """

    def __init__(
        self,
        progress: Progress,
        clock: Clock,
        node: str,
        step: str,
        first_line_s: float = FIRST_LINE_S,
    ) -> None:
        self._progress = progress
        self._clock = clock
        self._node = node
        self._step = step
        self._started_at = clock.monotonic()
        self._next_line_s = first_line_s
        self._reason = ""

    def update(self, reason: str | Message) -> None:
        """Set the current reason, such as "waiting for the lock". Call this on every poll."""
        reason = str(reason)
        if reason != self._reason:
            self._reason = reason
            self._progress.set_detail(self._node, self._step, reason)
        waited_s = self._clock.monotonic() - self._started_at
        if waited_s < self._next_line_s:
            return
        while self._next_line_s <= waited_s:
            self._next_line_s += min(self._next_line_s, MAX_PAUSE_S)
        self._progress.report_wait(self._node, self._step, reason, waited_s)

    def watch(
        self, find_problems: Callable[[], Sequence[Problem]]
    ) -> Callable[[], Sequence[Problem]]:
        """Wrap a polled check, so that its problems are reported as the reason for the wait."""

        def find_and_report() -> Sequence[Problem]:
            problems = collect_problems(find_problems)
            if problems:
                self.update(describe_problems(problems))
            return problems

        return find_and_report


def describe_problems(problems: Sequence[Problem]) -> str:
    """Describe a wait by the first of the problems that keep it from ending."""
    text = f"waiting: {sanitize(problems[0], MAX_PROBLEM_LENGTH)}"
    if len(problems) > 1:
        text += f" (and {len(problems) - 1} more)"
    return text

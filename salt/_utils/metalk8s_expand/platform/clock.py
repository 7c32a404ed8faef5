"""Clocks that tests can replace, and tasks that poll or retry with a timeout.

A task is a generator that never sleeps. It yields the seconds to wait instead, so that other tasks
can run meanwhile. ``run_task`` runs one task, and ``runs/scheduler.py`` several. The functions
named ``*_until`` block, and are for code during which nothing else has to run.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import TypeVar

from metalk8s_expand.platform.errors import DeadlineError, ExpandError
from metalk8s_expand.platform.messages import Notice, Text, to_notice
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

Result = TypeVar("Result")

Task = Generator[float, None, Result]
# What a task yields while it waits for another task. It is resumed whenever any task is, so its
# check must not involve a request.
NEXT_TURN = 0.0
# The longest wait after ``NEXT_TURN``.
TURN_INTERVAL_S = 0.2


class Clock:
    """The system clocks: wall time for display, monotonic time for deadlines."""

    def now(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def tick(self) -> None:
        """Do the periodic work of a sleep without sleeping. Only a TickingClock has any."""


class TickingClock(Clock):
    """Wraps a clock, and calls ``tick`` twice a second while it sleeps. That may raise."""

    TICK_S = 0.5

    def __init__(self, clock: Clock, tick: Callable[[], object]) -> None:
        self._clock = clock
        self._tick = tick

    def now(self) -> float:
        return self._clock.now()

    def monotonic(self) -> float:
        return self._clock.monotonic()

    def sleep(self, seconds: float) -> None:
        deadline = self.monotonic() + seconds
        while True:
            self._tick()
            remaining = deadline - self.monotonic()
            if remaining <= 0:
                return
            self._clock.sleep(min(remaining, self.TICK_S))

    def tick(self) -> None:
        self._tick()
        self._clock.tick()


@dataclass(frozen=True)
class Wait:
    """The parameters of a polling loop, including the error to raise on timeout."""

    # Completes the sentence "waited 60 s for ...".
    what: str
    # In seconds.
    timeout: float
    # The seconds between two attempts, or a function that returns them.
    interval: float | Callable[[], float] = 0.5
    # The next six fields describe the error that is raised on timeout.
    node: str | None = None
    # A function receives the error's problems.
    hint: Text | Callable[[Sequence[Notice]], Text | None] | None = None
    # Turns the last reasons into the error's problems. It may make requests too costly to poll.
    explain: Callable[[Sequence[Notice]], Sequence[Notice]] = tuple
    log: Text | None = None
    error: type[ExpandError] = DeadlineError
    code: str | None = None
    # Called after each unsuccessful attempt. If it returns True, the timeout starts again.
    has_progressed: Callable[[], bool] | None = None


@dataclass(frozen=True)
class Pending:
    """Returned by a polled function to say "not yet", so that ``poll`` calls it again."""

    # Why the condition is not met yet.
    reasons: Sequence[Notice]
    # If set, this is raised on timeout instead of the error of the ``Wait``.
    error: ExpandError | None = None


def poll(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Task[Result]:
    """Call ``attempt`` until it returns something other than Pending, and return that value.

    On timeout, raise ``wait.error`` with the most recent reasons. Unlike in ``retry``, every
    exception from ``attempt`` ends the wait, even a retryable one.
    """
    started = progressed_at = clock.monotonic()
    is_first_attempt = True
    while True:
        result = attempt()
        if not isinstance(result, Pending):
            return result
        if is_first_attempt:
            log.debug("waiting up to %.0f s for %s", wait.timeout, sanitize(wait.what))
            is_first_attempt = False
        now = clock.monotonic()
        if wait.has_progressed and wait.has_progressed():
            progressed_at = now
        elapsed = now - progressed_at
        if elapsed >= wait.timeout:
            if result.error:
                raise result.error
            problems = wait.explain(result.reasons)
            raise wait.error(
                f"waited {now - started:.0f} s for {wait.what}",
                code=wait.code,
                node=wait.node,
                hint=wait.hint(problems) if callable(wait.hint) else wait.hint,
                log=wait.log,
                problems=problems,
            )
        pause = wait.interval() if callable(wait.interval) else wait.interval
        # The last attempt happens at the deadline, not after it.
        yield min(pause, wait.timeout - elapsed)


def poll_problems(
    wait: Wait, problems: Callable[[], Sequence[Notice]], clock: Clock
) -> Task[float]:
    """Poll the reasons why a condition is not met until there are none. Return the seconds taken.

    ``problems`` must not change anything.
    """
    started = clock.monotonic()

    def check() -> float | Pending:
        reasons = collect_problems(problems)
        return Pending(reasons) if reasons else clock.monotonic() - started

    return (yield from poll(wait, check, clock))


def retry(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Task[Result]:
    """Call ``attempt`` until it neither returns Pending nor raises a retryable ExpandError.

    Returns its result, or raises ``wait.error`` on timeout. An attempt that makes a change must
    read the current state first: if a response was lost, the change may already have been applied.
    """

    def attempt_once() -> Result | Pending:
        try:
            return attempt()
        except ExpandError as error:
            if not error.retry:
                raise
            return Pending((to_notice(error.summary),))

    return (yield from poll(wait, attempt_once, clock))


def collect_problems(problems: Callable[[], Sequence[Notice]]) -> tuple[Notice, ...]:
    """Call ``problems``. A retryable error, as from a restarting API server, counts as one."""
    try:
        return tuple(problems())
    except ExpandError as error:
        if not error.retry:
            raise
        return (to_notice(error.summary),)


def call_while_waiting(task: Task[Result], callback: Callable[[], object]) -> Task[Result]:
    """Run ``task``, and call ``callback`` at least twice a second during its pauses."""
    with closing(task):
        while True:
            try:
                remaining = next(task) or TURN_INTERVAL_S
            except StopIteration as stop:
                result: Result = stop.value
                return result
            callback()
            while remaining > 0:
                yield min(remaining, TickingClock.TICK_S)
                remaining -= TickingClock.TICK_S
                callback()


def run_task(task: Task[Result], clock: Clock) -> Result:
    with closing(task):
        while True:
            try:
                pause = next(task)
            except StopIteration as stop:
                result: Result = stop.value
                return result
            clock.sleep(pause or TURN_INTERVAL_S)


def poll_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
    """Block until ``poll`` has finished."""
    return run_task(poll(wait, attempt, clock), clock)


def wait_until(wait: Wait, problems: Callable[[], Sequence[Notice]], clock: Clock) -> float:
    """Block until ``poll_problems`` has finished."""
    return run_task(poll_problems(wait, problems, clock), clock)


def retry_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
    """Block until ``retry`` has finished."""
    return run_task(retry(wait, attempt, clock), clock)

"""Clocks that tests can replace, and helpers that poll or retry with a timeout."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import TypeVar

from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    ExpandError,
    UnreachableError,
)
from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

Result = TypeVar("Result")


class Clock:
    """The system clocks: wall time for display, monotonic time for deadlines."""

    def now(self) -> float:
        """Return the wall time in seconds since the epoch."""
        return time.time()

    def monotonic(self) -> float:
        """Return a time in seconds that never decreases."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


class TickingClock(Clock):
    """A clock that wraps another one, and calls the callback ``tick`` regularly while it sleeps.

    The callback runs at least twice a second, and may raise an exception to interrupt the sleep.
    """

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


@dataclass(frozen=True)
class Wait:
    """The parameters of a polling loop, including the error to raise on timeout."""

    # Completes the sentence "waited 60 s for ...".
    what: str
    # In seconds.
    timeout: float
    # The seconds between two attempts, or a function that returns them.
    interval: float | Callable[[], float] = 0.5
    # The next five fields describe the error that is raised on timeout.
    node: str | None = None
    hint: str | None = None
    log: str | None = None
    error: type[ExpandError] = DeadlineError
    code: str | None = None
    # Called after each unsuccessful attempt. If it returns True, the timeout starts again.
    has_progressed: Callable[[], bool] | None = None


@dataclass(frozen=True)
class Pending:
    """Returned by a polled function to say "not yet", so that ``poll`` calls it again."""

    # Why the condition is not met yet.
    reasons: Sequence[str]
    # If set, this is raised on timeout instead of the error of the ``Wait``.
    error: ExpandError | None = None


def poll(
    wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock
) -> Generator[float, None, Result]:
    """Call ``attempt`` until it returns something other than Pending, and return that value.

    Between attempts, this generator yields the number of seconds to pause, so the caller can
    either sleep or advance other work. On timeout, it raises ``wait.error`` with the most recent
    reasons.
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
            raise result.error or wait.error(
                f"waited {now - started:.0f} s for {wait.what}",
                code=wait.code,
                node=wait.node,
                hint=wait.hint,
                log=wait.log,
                problems=result.reasons,
            )
        pause = wait.interval() if callable(wait.interval) else wait.interval
        # The last attempt happens at the deadline, not after it.
        yield min(pause, wait.timeout - elapsed)


def poll_problems(
    wait: Wait, problems: Callable[[], Sequence[str]], clock: Clock
) -> Generator[float, None, float]:
    """Poll ``problems`` until it returns an empty list, and return the elapsed seconds.

    ``problems`` returns the reasons why the awaited condition is not met yet. Like ``poll``, this
    generator yields the seconds to pause between attempts and raises ``wait.error`` on timeout.
    """
    started = clock.monotonic()

    def check() -> float | Pending:
        reasons = collect_problems(problems)
        return Pending(reasons) if reasons else clock.monotonic() - started

    return (yield from poll(wait, check, clock))


def wait_until(wait: Wait, problems: Callable[[], Sequence[str]], clock: Clock) -> float:
    """Block until ``problems`` returns an empty list, and return the elapsed seconds.

    ``problems`` returns the reasons why the awaited condition is not met yet, such as "Node w-1 is
    not Ready", and must not change anything. If it raises a retryable ExpandError, that counts as
    one such reason. On timeout, raises ``wait.error`` with the most recent reasons.
    """
    return run_polling(poll_problems(wait, problems, clock), clock)


def poll_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
    """Block until ``attempt`` returns something other than Pending, and return that value.

    Raises ``wait.error`` on timeout. Unlike in ``retry_until``, every exception from ``attempt``
    ends the wait, even a retryable one. ``attempt`` can therefore also do work whose failure must
    not be ignored, such as renewing a lock or recording progress.
    """
    return run_polling(poll(wait, attempt, clock), clock)


def retry_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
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
            return Pending((error.summary,))

    return run_polling(poll(wait, attempt_once, clock), clock)


def retry_on_conflict(
    attempt: Callable[[], Result], timeout: float, pause: Callable[[], float], clock: Clock
) -> Result:
    """Retry ``attempt`` after conflicts and connection errors, for up to ``timeout`` seconds.

    ``pause`` returns the seconds to sleep between attempts. The attempt must read the current state
    first: if a response was lost, the change may already have been applied. A permanent error is
    raised immediately, and the last retryable one on timeout.
    """

    def attempt_once() -> Result | Pending:
        try:
            return attempt()
        except (ConflictError, UnreachableError) as error:
            if not error.retry:
                raise
            return Pending((), error)

    wait = Wait("the API to accept a change", timeout, interval=pause)
    return run_polling(poll(wait, attempt_once, clock), clock)


def collect_problems(problems: Callable[[], Sequence[str]]) -> tuple[str, ...]:
    """Call ``problems`` once, and return its messages about why a condition is not met yet.

    If it raises a retryable ExpandError, for example because the API server is restarting, the
    error's summary is returned as the only message. Other errors propagate.
    """
    try:
        return tuple(problems())
    except ExpandError as error:
        if not error.retry:
            raise
        return (error.summary,)


def run_polling(polling: Generator[float, None, Result], clock: Clock) -> Result:
    """Exhaust a generator such as ``poll``, and return the generator's return value.

    Each value that it yields is a number of seconds to sleep before resuming it.
    """
    while True:
        try:
            pause = next(polling)
        except StopIteration as stop:
            result: Result = stop.value
            return result
        clock.sleep(pause)

"""Clocks as values that tests can replace, and the bounded waits that all code uses."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import TypeVar

from metalk8s_expand.errors import ConflictError, DeadlineError, ExpandError, UnreachableError

Result = TypeVar("Result")


class Clock:
    """The host's clocks: wall time for people, monotonic time for deadlines."""

    def now(self) -> float:
        """Return the wall time in seconds since the epoch."""
        return time.time()

    def monotonic(self) -> float:
        """Return a time in seconds that never decreases."""
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)


class TickingClock(Clock):
    """Another clock that calls ``tick`` while it sleeps, at least twice a second.

    ``tick`` may raise to end the wait.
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
        until = self.monotonic() + seconds
        while True:
            self._tick()
            left = until - self.monotonic()
            if left <= 0:
                return
            self._clock.sleep(min(left, self.TICK_S))


@dataclass(frozen=True)
class Wait:
    """A bounded wait: what it waits for, its timeout in seconds, and the error when it expires.

    ``interval`` is the pause between two attempts in seconds, or a function that returns it.
    """

    what: str
    timeout: float
    interval: float | Callable[[], float] = 0.5
    node: str | None = None
    hint: str | None = None
    log: str | None = None
    error: type[ExpandError] = DeadlineError
    code: str | None = None


@dataclass(frozen=True)
class Pending:
    """The result of an attempt that has to be repeated.

    ``error`` replaces the error of the wait if the wait expires.
    """

    reasons: Sequence[str]
    error: ExpandError | None = None


def poll(
    wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock
) -> Generator[float, None, Result]:
    """Attempt until the result is not Pending, and return that result.

    Yield the seconds to pause between two attempts. The caller decides how to spend them: it
    sleeps, or it advances other work. Raises ``wait.error`` with the last reasons when the wait
    expires.
    """
    started = clock.monotonic()
    while True:
        result = attempt()
        if not isinstance(result, Pending):
            return result
        elapsed = clock.monotonic() - started
        if elapsed >= wait.timeout:
            raise result.error or wait.error(
                f"waited {elapsed:.0f} s for {wait.what}",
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
    """Poll a question until it returns no problem, and return the seconds that this took."""
    started = clock.monotonic()

    def ask() -> float | Pending:
        reasons = collect_problems(problems)
        return Pending(reasons) if reasons else clock.monotonic() - started

    return (yield from poll(wait, ask, clock))


def wait_until(wait: Wait, problems: Callable[[], Sequence[str]], clock: Clock) -> float:
    """Sleep until ``problems`` returns none, and return the seconds that this took.

    ``problems`` is a question and changes nothing. An ExpandError that may pass counts as a
    problem. Raises ``wait.error`` with the last reasons when the wait expires.
    """
    return run_polling(poll_problems(wait, problems, clock), clock)


def poll_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
    """Sleep between attempts until the result is not Pending, and return that result.

    Every error of the attempt ends the wait. The attempt may renew the lock and show progress.
    """
    return run_polling(poll(wait, attempt, clock), clock)


def retry_until(wait: Wait, attempt: Callable[[], Result | Pending], clock: Clock) -> Result:
    """Repeat an attempt that may change something until it returns a result, and return that.

    The attempt must read the current state first: if a reply was lost, the change may be done.
    An ExpandError that may pass makes the attempt pending.
    """

    def guarded() -> Result | Pending:
        try:
            return attempt()
        except ExpandError as error:
            if not error.retry:
                raise
            return Pending((error.summary,))

    return run_polling(poll(wait, guarded, clock), clock)


def retry_on_conflict(
    attempt: Callable[[], Result], patience: float, pause: Callable[[], float], clock: Clock
) -> Result:
    """Repeat an attempt that meets a conflict or no answer, for ``patience`` seconds.

    The attempt must read the current state first: if a reply was lost, the change may be done.
    Raises the last error, and a permanent refusal at once.
    """

    def guarded() -> Result | Pending:
        try:
            return attempt()
        except (ConflictError, UnreachableError) as error:
            if not error.retry:
                raise
            return Pending((), error)

    wait = Wait("the API to accept a change", patience, interval=pause)
    return run_polling(poll(wait, guarded, clock), clock)


def collect_problems(problems: Callable[[], Sequence[str]]) -> tuple[str, ...]:
    """Return the problems that hold now.

    An ExpandError that may pass, such as that of an API server that restarts, is a problem.
    """
    try:
        return tuple(problems())
    except ExpandError as error:
        if not error.retry:
            raise
        return (error.summary,)


def run_polling(polling: Generator[float, None, Result], clock: Clock) -> Result:
    while True:
        try:
            pause = next(polling)
        except StopIteration as stop:
            result: Result = stop.value
            return result
        clock.sleep(pause)

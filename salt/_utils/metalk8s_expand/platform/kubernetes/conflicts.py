"""Retry a read-modify-write cycle when another client has written first."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import ConflictError, ExpandError, UnreachableError

log = logging.getLogger(__name__)

Result = TypeVar("Result")


class AttemptLimit:
    """Retry conflicts immediately. After ``attempts`` in total, raise ``build_error(conflict)``."""

    retried_errors = (ConflictError,)

    def __init__(self, attempts: int, build_error: Callable[[ExpandError], ExpandError]) -> None:
        self._remaining = attempts
        self._build_error = build_error

    def handle_failure(self, error: ExpandError) -> None:
        self._remaining -= 1
        if self._remaining <= 0:
            raise self._build_error(error) from error


class TimeLimit:
    """Retry for ``timeout_s`` from now, then raise the last error.

    Connection errors are retried too, so the write survives a restart of the API server.
    """

    retried_errors = (ConflictError, UnreachableError)

    def __init__(
        self, timeout_s: float, clock: Clock, pause: float | Callable[[], float] = 1.0
    ) -> None:
        self._deadline = clock.monotonic() + timeout_s
        self._clock = clock
        self._pause = pause

    def handle_failure(self, error: ExpandError) -> None:
        remaining_s = self._deadline - self._clock.monotonic()
        if remaining_s <= 0:
            raise error
        pause_s = self._pause() if callable(self._pause) else self._pause
        self._clock.sleep(min(pause_s, remaining_s))


def retry_on_conflict(attempt: Callable[[], Result], limit: AttemptLimit | TimeLimit) -> Result:
    """Call ``attempt`` until it succeeds, fails permanently or has used up ``limit``.

    The attempt must read the current state first: if a response was lost, the change may already
    have been applied. Each call needs a new ``limit``.
    """
    while True:
        try:
            return attempt()
        except limit.retried_errors as error:
            if not error.retry:
                raise
            limit.handle_failure(error)
            log.debug("retrying a write after %s", error.code)

"""Keep the steps of concurrent nodes from repeating or blocking each other's work."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent import futures
from typing import Generic, TypeVar

from metalk8s_expand.platform.clock import NEXT_TURN, TURN_INTERVAL_S, Clock, Task

Result = TypeVar("Result")


class SharedRead(Generic[Result]):
    """A request about the whole cluster, whose result all nodes reuse for ``max_age_s``."""

    def __init__(self, request: Callable[[], Result], clock: Clock, max_age_s: float) -> None:
        self._request = request
        self._clock = clock
        self._max_age_s = max_age_s
        self._result: Result | None = None
        self._expires_at = 0.0

    def read(self) -> Result:
        if self._result is None or self._clock.monotonic() >= self._expires_at:
            self._result = self._request()
            self._expires_at = self._clock.monotonic() + self._max_age_s
        return self._result


class BackgroundCalls:
    """Runs blocking calls in threads while the other tasks go on. None of those may fork."""

    def __init__(self) -> None:
        self._count = 0

    def call(self, function: Callable[[], Result]) -> Task[Result]:
        """Start ``function`` before the first pause, and return its result or raise its error."""
        future: futures.Future[Result] = futures.Future()

        def work() -> None:
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)

        # An executor's threads would keep the process from exiting on a second Ctrl-C.
        threading.Thread(target=work, name="call a host", daemon=True).start()
        self._count += 1
        try:
            # All calls together hold up the other tasks for at most one turn.
            while futures.wait([future], TURN_INTERVAL_S / self._count).not_done:
                yield NEXT_TURN
        finally:
            self._count -= 1
        return future.result()

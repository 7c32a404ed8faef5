"""Decide which requests to the API are repeated, as client-go does.

A read is repeated after a lost connection and after 429 or 503. A write is repeated only after 429
or 503 with the header Retry-After: the API server sends it when it has not begun the request.
"""

from __future__ import annotations

import time
from typing import Any

import urllib3

# With the pauses between them these take about six seconds: by then a proxy in front of the API
# servers has found a server that works.
CONNECTIONS = 4
# The most repetitions for a busy server, and the most seconds to wait before each. The run renews
# its lock through the same client, so the sum stays far below the duration of the Lease.
BUSY = 5
LONGEST_WAIT_S = 3.0
PAUSE_S = 0.4
# A server may accept connections and never answer. No repetition begins after this time, so that
# one request with its last attempt ends before the run loses its lock.
LIMIT_S = 15.0
TOO_MANY_REQUESTS = 429
UNAVAILABLE = 503


class BoundedRetry(urllib3.Retry):  # type: ignore[misc]
    """Retries that wait at most ``LONGEST_WAIT_S`` seconds, whatever the server requests.

    None begins later than ``LIMIT_S`` seconds after ``begun``.
    """

    until = float("inf")

    def begun(self) -> BoundedRetry:
        """Return the retries of a request that begins now."""
        retries: BoundedRetry = self.new()
        retries.until = time.monotonic() + LIMIT_S
        return retries

    def new(self, **changes: Any) -> Any:
        """Return a copy with these changes, as the base class does after each attempt."""
        retries = super().new(**changes)
        retries.until = self.until
        return retries

    def increment(
        self,
        method: str | None = None,
        url: str | None = None,
        response: Any = None,
        error: Exception | None = None,
        _pool: Any = None,
        _stacktrace: Any = None,
    ) -> Any:
        """Return the retries after one more attempt. Raise the error if none may follow."""
        retries = super().increment(method, url, response, error, _pool, _stacktrace)
        if time.monotonic() >= self.until:
            raise urllib3.exceptions.MaxRetryError(_pool, url, error)
        return retries

    def get_retry_after(self, response: Any) -> float | None:
        """Return the seconds of the header Retry-After, bounded, or None without the header."""
        seconds = super().get_retry_after(response)
        return None if seconds is None else min(float(seconds), LONGEST_WAIT_S)

    def get_backoff_time(self) -> float:
        """Return the seconds to wait if the server names none."""
        return min(float(super().get_backoff_time()), LONGEST_WAIT_S)


class ReadRetry(BoundedRetry):
    """Retries of a read while the server is busy."""

    def is_retry(self, method: str, status_code: int, has_retry_after: bool = False) -> bool:
        return status_code in (TOO_MANY_REQUESTS, UNAVAILABLE)


class WriteRetry(BoundedRetry):
    """Retries of a write while the server is busy and has not begun the request."""

    def is_retry(self, method: str, status_code: int, has_retry_after: bool = False) -> bool:
        return has_retry_after and status_code in (TOO_MANY_REQUESTS, UNAVAILABLE)


def build_retries(kind: type[BoundedRetry], connections: int, busy: int) -> BoundedRetry:
    """Return retries after lost connections and of a busy server, whose last answer is returned."""
    return kind(
        total=None,
        connect=connections,
        read=connections,
        other=connections,
        redirect=0,
        status=busy,
        backoff_factor=PAUSE_S,
        raise_on_status=False,
    )

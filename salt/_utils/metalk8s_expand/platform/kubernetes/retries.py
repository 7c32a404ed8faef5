"""The retry policy for Kubernetes API requests, modeled on client-go.

A read is retried after a connection error and after a 429 or 503. A write is retried only after a
429 or 503 with a Retry-After header, which means that the server has not started to process it.
"""

from __future__ import annotations

import logging
import time
from typing import Any

import urllib3

from metalk8s_expand.platform.sanitize import sanitize

log = logging.getLogger(__name__)

# With backoff, these retries take about six seconds. That is long enough for a proxy in front of
# the API servers to fail over.
MAX_CONNECTION_RETRIES = 4
# A command that adds or removes nodes holds a Lease as a lock, and renews it through the same
# client. The total wait for a busy server must therefore stay far below the Lease's duration.
MAX_BUSY_RETRIES = 5
MAX_BACKOFF_S = 3.0
BACKOFF_FACTOR_S = 0.4
# A server may accept connections and never respond. No retry starts after this time, so that even
# the last attempt finishes before that Lease expires.
RETRY_TIMEOUT_S = 15.0
TOO_MANY_REQUESTS = 429
UNAVAILABLE = 503


class BoundedRetry(urllib3.Retry):  # type: ignore[misc]
    """A retry policy that limits both the pause between attempts and the total time.

    A pause lasts at most ``MAX_BACKOFF_S``, even if the server's Retry-After header asks for more.
    No retry starts later than ``RETRY_TIMEOUT_S`` after the call to ``start``.
    """

    deadline = float("inf")

    def start(self) -> BoundedRetry:
        """Return a copy of this policy for a request that starts now."""
        retries: BoundedRetry = self.new()
        retries.deadline = time.monotonic() + RETRY_TIMEOUT_S
        return retries

    def new(self, **changes: Any) -> Any:
        """Return a modified copy with the same deadline. urllib3 calls this after each attempt."""
        retries = super().new(**changes)
        retries.deadline = self.deadline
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
        """Count a failed attempt. Raises MaxRetryError if no retry may follow."""
        retries = super().increment(method, url, response, error, _pool, _stacktrace)
        if time.monotonic() >= self.deadline:
            raise urllib3.exceptions.MaxRetryError(_pool, url, error)
        path = str(url).partition("?")[0]
        cause = type(error).__name__ if error else getattr(response, "status", None)
        log.debug("Kubernetes API: retrying %s %s after %s", method, sanitize(path), cause)
        return retries

    def get_retry_after(self, response: Any) -> float | None:
        """Return the capped value of the Retry-After header, or None if there is none."""
        seconds = super().get_retry_after(response)
        return None if seconds is None else min(float(seconds), MAX_BACKOFF_S)

    def get_backoff_time(self) -> float:
        """Return the seconds to wait if the response has no Retry-After header."""
        return min(float(super().get_backoff_time()), MAX_BACKOFF_S)


class ReadRetry(BoundedRetry):
    """The retry policy for GET requests: retry after status 429 or 503."""

    def is_retry(self, method: str, status_code: int, has_retry_after: bool = False) -> bool:
        return status_code in (TOO_MANY_REQUESTS, UNAVAILABLE)


class WriteRetry(BoundedRetry):
    """The retry policy for writes: retry after status 429 or 503 only if it has Retry-After.

    That header means that the server has not started to process the request, so the write cannot be
    applied twice.
    """

    def is_retry(self, method: str, status_code: int, has_retry_after: bool = False) -> bool:
        return has_retry_after and status_code in (TOO_MANY_REQUESTS, UNAVAILABLE)


def build_retries(kind: type[BoundedRetry], connections: int, busy: int) -> BoundedRetry:
    """Build a policy with separate retry limits for connection errors and for a busy server.

    If the server stays busy, its last response is returned instead of raising an exception.
    """
    return kind(
        total=None,
        connect=connections,
        read=connections,
        other=connections,
        redirect=0,
        status=busy,
        backoff_factor=BACKOFF_FACTOR_S,
        raise_on_status=False,
    )

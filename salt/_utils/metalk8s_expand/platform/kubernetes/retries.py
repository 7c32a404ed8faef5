"""The retry policy for Kubernetes API requests, modeled on client-go.

A read is retried after a connection error and after a 429 or 503. A write is retried only after a
429 or 503 with a Retry-After header, which means that the server has not started to process it.
"""

from __future__ import annotations

import logging
import time
from typing import Any, Literal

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
BUSY_STATUSES = (429, 503)

# To a probe of a health endpoint, an error status is a valid result.
RequestKind = Literal["read", "write", "probe", "once"]


class BoundedRetry(urllib3.Retry):  # type: ignore[misc]
    """Limits the total time, and each pause even if Retry-After asks for more."""

    kind: RequestKind
    deadline: float

    def new(self, **changes: Any) -> Any:
        """urllib3 makes a copy after each attempt."""
        retries = super().new(**changes)
        retries.kind = self.kind
        retries.deadline = self.deadline
        return retries

    def is_retry(self, method: str, status_code: int, has_retry_after: bool = False) -> bool:
        is_safe = self.kind == "read" or (self.kind == "write" and has_retry_after)
        return is_safe and status_code in BUSY_STATUSES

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
        seconds = super().get_retry_after(response)
        return None if seconds is None else min(float(seconds), MAX_BACKOFF_S)

    def get_backoff_time(self) -> float:
        return min(float(super().get_backoff_time()), MAX_BACKOFF_S)


def build_retries(kind: RequestKind) -> BoundedRetry:
    """Return the policy for a request that starts now. It returns a busy server's last response."""
    # If the response to a write is lost, the write may or may not have been applied.
    connections = MAX_CONNECTION_RETRIES if kind in ("read", "probe") else 0
    retries = BoundedRetry(
        total=None,
        connect=connections,
        read=connections,
        other=connections,
        redirect=0,
        status=MAX_BUSY_RETRIES,
        backoff_factor=BACKOFF_FACTOR_S,
        raise_on_status=False,
    )
    retries.kind = kind
    retries.deadline = time.monotonic() + RETRY_TIMEOUT_S
    return retries

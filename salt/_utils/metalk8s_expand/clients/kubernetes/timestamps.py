"""Parse and format the timestamps of the Kubernetes API."""

from __future__ import annotations

from datetime import datetime, timezone


def format_micro_time(now: float) -> str:
    """Return seconds since the epoch as the API's MicroTime."""
    return datetime.fromtimestamp(now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_timestamp(text: str) -> float:
    """Return a Time or MicroTime of the API in seconds since the epoch. Raises ValueError."""
    # Python 3.10 does not accept the suffix Z.
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()

"""Parse and format the timestamps of the Kubernetes API."""

from __future__ import annotations

from datetime import datetime, timezone


def format_micro_time(now: float) -> str:
    """Format a Unix time as a Kubernetes MicroTime, such as ``2024-05-01T12:00:00.000000Z``."""
    return datetime.fromtimestamp(now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_timestamp(text: str) -> float:
    """Convert a Kubernetes timestamp to a Unix time. Raises ValueError if it is malformed."""
    # Python 3.10 does not accept the suffix Z.
    return datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp()

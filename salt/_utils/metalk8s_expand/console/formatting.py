"""Format counts and durations."""

from __future__ import annotations

from collections.abc import Sequence


def format_duration(seconds: float) -> str:
    """Return a time such as ``39.2 s``, ``12 min 05 s`` or ``1 h 02 min``.

    A whole number of seconds has no tenths.
    """
    if seconds < 60:
        return f"{max(round(seconds, 1), 0)} s"
    whole = round(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    return f"{whole // 3600} h {whole % 3600 // 60:02d} min"


def format_count(count: int, one: str, many: str = "") -> str:
    """Return the number with its noun, such as ``1 node`` and ``2 nodes``."""
    return f"{count} {one if count == 1 else many or one + 's'}"


def format_seconds_range(values: Sequence[float]) -> str:
    """Return the seconds of one node, or of the fastest and the slowest of several."""
    fastest, slowest = f"{min(values):.1f}", f"{max(values):.1f}"
    return slowest if fastest == slowest else f"{fastest} to {slowest}"

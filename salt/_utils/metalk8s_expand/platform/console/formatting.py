"""Format counts and durations."""

from __future__ import annotations

from collections.abc import Sequence


def format_duration(seconds: float) -> str:
    """Format a duration, for example as ``39.2 s``, ``12 min 05 s`` or ``1 h 02 min``.

    Pass an int to omit the tenths of a second.
    """
    if seconds < 60:
        return f"{max(round(seconds, 1), 0)} s"
    total_minutes, whole_seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(total_minutes, 60)
    if hours:
        return f"{hours} h {minutes:02d} min"
    return f"{minutes} min {whole_seconds:02d} s"


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Format a number with its noun: ``1 node``, ``2 nodes``. The default plural appends an s."""
    if count == 1:
        return f"{count} {singular}"
    return f"{count} {plural or singular + 's'}"


def format_seconds_range(values: Sequence[float]) -> str:
    """Format the shortest and longest duration as ``1.2 to 3.4``, or as ``1.2`` if equal."""
    minimum = f"{min(values):.1f}"
    maximum = f"{max(values):.1f}"
    if minimum == maximum:
        return maximum
    return f"{minimum} to {maximum}"

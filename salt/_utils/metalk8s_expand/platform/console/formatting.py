"""Format counts, durations, and long lists of node names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

# Up to this many names are listed in full.
MAX_FIRST_NAMES = 5
_LAST_NUMBER = re.compile(r"([0-9]+)(?=[^0-9]*\Z)")


def format_duration(seconds: float) -> str:
    """Return ``39.2 s``, ``12 min 05 s`` or ``1 h 02 min``. An int has no tenths of a second."""
    if seconds < 60:
        return f"{max(round(seconds, 1), 0)} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    return f"{minutes // 60} h {minutes % 60:02d} min"


def format_count(count: int, singular: str, plural: str = "") -> str:
    return f"{count} {singular if count == 1 else plural or singular + 's'}"


def format_first_names(names: Sequence[str]) -> str:
    return _join(names[:MAX_FIRST_NAMES], omitted=len(names) - MAX_FIRST_NAMES)


def format_names(names: Sequence[str], longest: int = 200) -> str:
    """List a few names, or ranges such as ``w-[1-3,7]`` up to about ``longest`` characters."""
    if len(names) <= MAX_FIRST_NAMES:
        return ", ".join(names)
    listed: list[str] = []
    omitted = len(set(names))
    for text, count in _compress(names).items():
        if listed and len(", ".join([*listed, text])) > longest:
            break
        listed.append(text if len(text) <= longest else text[: longest - 1] + "…")
        omitted -= count
    return _join(listed, omitted)


def _join(listed: Sequence[str], omitted: int) -> str:
    return ", ".join(listed) + (f" and {omitted} more" if omitted > 0 else "")


def _compress(names: Iterable[str]) -> dict[str, int]:
    """Merge names that differ only in their last number, and count the names in each result."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for name in dict.fromkeys(names):
        parts = _LAST_NUMBER.split(name)
        groups.setdefault(tuple(parts[::2]), []).extend(parts[1::2])
    return {
        _format_ranges(numbers).join(around): len(numbers) or 1
        for around, numbers in groups.items()
    }


def _format_ranges(numbers: Sequence[str]) -> str:
    if len(numbers) <= 1:
        return "".join(numbers)
    runs: list[list[str]] = []
    successor = None
    # The numbers stay strings, because w-1 and w-01 are different nodes.
    for number in sorted(numbers, key=lambda digits: (len(digits), digits)):
        if number != successor:
            runs.append([])
        runs[-1].append(number)
        successor = str(int(number) + 1).zfill(len(number))
    ranges = [run[0] if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs]
    return f"[{','.join(ranges)}]"

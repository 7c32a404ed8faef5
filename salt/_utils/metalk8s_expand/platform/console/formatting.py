"""Format counts, durations, and long lists of node names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

# How many names are listed in full before a list is compressed or truncated.
MAX_FIRST_NAMES = 5
# Splits a name at its last number.
_NUMBERED_NAME = re.compile(r"(?P<prefix>.*?)(?P<digits>[0-9]+)(?P<suffix>[^0-9]*)", re.DOTALL)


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


class _NamePattern(NamedTuple):
    """The common part of names that differ only in their last number."""

    prefix: str
    suffix: str
    # The width to which the number is padded with zeros, or 0 if it is not padded.
    width: int


def compress_names(names: Iterable[str]) -> dict[str, int]:
    """Compress numbered names into ranges, with their sizes, in order of first appearance.

    ``w-[1-3,7]`` stands for w-1, w-2, w-3 and w-7, and ``w-[08-11]`` for w-08, w-09, w-10 and
    w-11. Every name is in exactly one range. A name that resembles no other is returned unchanged.
    """
    matches = {name: _NUMBERED_NAME.fullmatch(name) for name in names}

    # w-10 belongs with w-09 if there is such a name, and with w-9 otherwise.
    padded_patterns = set()
    for match in matches.values():
        if match and len(match["digits"]) > 1 and match["digits"].startswith("0"):
            padded_patterns.add(_build_padded_pattern(match))

    groups: dict[_NamePattern | str, list[int]] = {}
    for name, match in matches.items():
        if match is None:
            groups[name] = []
            continue
        pattern = _build_padded_pattern(match)
        if pattern not in padded_patterns:
            pattern = pattern._replace(width=0)
        groups.setdefault(pattern, []).append(int(match["digits"]))

    return {
        key if isinstance(key, str) else _format_ranges(key, sorted(numbers)): len(numbers) or 1
        for key, numbers in groups.items()
    }


def format_names(names: Sequence[str], longest: int = 200) -> str:
    """Format names for one line: ``w-1, w-2`` for a few, or ranges such as ``w-[1-20]`` for many.

    Ranges that do not fit in ``longest`` characters are replaced with "and N more".
    """
    if len(names) <= MAX_FIRST_NAMES:
        return ", ".join(names)
    ranges = compress_names(names)
    listed: list[str] = []
    for name_range in ranges:
        if listed and len(", ".join([*listed, name_range])) > longest:
            break
        listed.append(name_range[: longest - 1] + "…" if len(name_range) > longest else name_range)
    return _join_with_remainder(listed, sum(list(ranges.values())[len(listed) :]))


def format_first_names(names: Sequence[str]) -> str:
    """Join the first few names with commas, and replace the rest with "and N more"."""
    return _join_with_remainder(names[:MAX_FIRST_NAMES], len(names) - MAX_FIRST_NAMES)


def _join_with_remainder(listed: Sequence[str], omitted: int) -> str:
    text = ", ".join(listed)
    if omitted > 0:
        text += f" and {omitted} more"
    return text


def _build_padded_pattern(match: re.Match[str]) -> _NamePattern:
    return _NamePattern(match["prefix"], match["suffix"], len(match["digits"]))


def _format_ranges(pattern: _NamePattern, numbers: Sequence[int]) -> str:
    """Format sorted numbers as ``w-[1-3,7]``, or a single one as ``w-1``."""
    sequences: list[list[int]] = []
    for number in numbers:
        if sequences and number == sequences[-1][-1] + 1:
            sequences[-1].append(number)
        else:
            sequences.append([number])

    ranges = []
    for sequence in sequences:
        first = str(sequence[0]).zfill(pattern.width)
        last = str(sequence[-1]).zfill(pattern.width)
        ranges.append(first if first == last else f"{first}-{last}")

    if len(numbers) == 1:
        return f"{pattern.prefix}{ranges[0]}{pattern.suffix}"
    return f"{pattern.prefix}[{','.join(ranges)}]{pattern.suffix}"

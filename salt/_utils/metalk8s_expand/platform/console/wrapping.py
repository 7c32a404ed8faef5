"""Choose where to break a line of text, without splitting a path, a URL or a command.

Operators copy these from the output, so a line that is too long is better than a split one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from metalk8s_expand.platform.hints import Command, Hint

# Text for the terminal cannot contain this, because control characters are escaped.
_COMMAND_MASK = "\0"
# A word, or a quoted path with spaces.
_WORD = re.compile(r"""\(?(?:'/[^']*'|"/[^"]*")\S*|\S+""")


class TextSpan(NamedTuple):
    """The position of a piece of text."""

    start: int
    end: int


class _Unit(NamedTuple):
    """A word or a whole command: text that moves to the next line as one."""

    start: int
    end: int
    # Whether it stays in one piece even if it is longer than a line.
    is_protected: bool


def wrap(hint: Hint, width: int, next_width: int | None = None) -> list[TextSpan]:
    """Return the position of each line in a text whose words are separated by single spaces.

    The first line has room for ``width`` characters, and the others for ``next_width``. A path or
    a command that does not fit gets a longer line of its own. Other words are split if necessary.
    """
    if len(hint.text) <= width:
        return [TextSpan(0, len(hint.text))]
    width = max(width, 1)
    next_width = width if next_width is None else max(next_width, 1)
    lines: list[TextSpan] = []
    for start, end, is_protected in _split_units(hint):
        if lines and end - lines[-1].start <= (width if len(lines) == 1 else next_width):
            lines[-1] = TextSpan(lines[-1].start, end)
            continue
        position = start
        while position < end:
            limit = next_width if lines else width
            line_end = end if is_protected else min(position + limit, end)
            lines.append(TextSpan(position, line_end))
            position = line_end
    return lines or [TextSpan(0, 0)]


def measure_longest_unit(hint: Hint) -> int:
    """Return the length of the longest word or command in a text."""
    return max((unit.end - unit.start for unit in _split_units(hint)), default=0)


def _split_units(hint: Hint) -> Iterator[_Unit]:
    # With its spaces masked, a command forms one word with the punctuation around it.
    masked = "".join(
        _COMMAND_MASK * len(part.text) if isinstance(part, Command) else part
        for part in hint.split_at_commands()
    )
    for word in _WORD.finditer(masked):
        is_protected = _COMMAND_MASK in word.group() or "/" in word.group()
        yield _Unit(word.start(), word.end(), is_protected)

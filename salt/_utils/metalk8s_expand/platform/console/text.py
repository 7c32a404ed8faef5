"""Documents, in which each command describes its output, and their layout for a terminal.

A document is a list of blocks. ``lay_out`` wraps them to the terminal's width, and omits the end
of long lists. Operators copy paths, URLs and commands, so those are never split.
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, takewhile, zip_longest
from typing import Literal, NamedTuple

from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Message,
    load_hint,
    serialize_commands,
    split_at_commands,
)
from metalk8s_expand.platform.sanitize import escape_control_chars

# The width of output that does not go to a terminal.
DEFAULT_WIDTH = 80
# Narrower terminals have to wrap the lines themselves.
MIN_WIDTH = 40
# A longer document is shortened, and so is each of its longer rows and entries.
MAX_HEIGHT = 60
MAX_ENTRY_LINES = 12
# The limit for a list of node names in a table cell or a heading, in characters.
MAX_CELL_LENGTH = 120
# A longer word does not keep its column wide.
MAX_WORD_LENGTH = 40
COLUMN_GAP = 2
HANGING_INDENT = 2
# Hides a character from textwrap. No text contains it, because control characters are escaped.
_MASK = "\0"
_QUOTED_PATH = re.compile(r"""(?<![^ (])(?:'/[^']*'|"/[^"]*")""")

Style = Literal["", "title", "good", "bad", "warn", "add", "change", "remove"]


class Segment(NamedTuple):
    """A piece of text with one style, which the outputter turns into a color."""

    text: str
    style: Style = ""


WARNING = Segment("Warning: ", "warn")
Part = str | Message | Segment
Line = tuple[Segment, ...]
Row = Sequence[Part]


@dataclass(frozen=True)
class Paragraph:
    segments: Line
    indent: int = 0
    # The commands that occur in the text.
    commands: tuple[Command, ...] = ()


# One item of a list. Its paragraphs are kept or omitted together.
Entry = tuple[Paragraph, ...]


@dataclass(frozen=True)
class Block:
    """An optional title, followed by a table or a list. Put the most important items first."""

    title: Paragraph | None = None
    header: tuple[str, ...] = ()
    rows: tuple[Row, ...] = ()
    entries: tuple[Entry, ...] = ()
    # What to call omitted rows or entries, as in "and 5 more nodes".
    noun: str = "entries"
    # Whether to omit the blank line before the block.
    joined: bool = False
    # Whether to keep all rows and entries, however long the output is.
    complete: bool = False


Document = Sequence[Block]


def build_paragraph(*parts: Part, indent: int = 0) -> Paragraph:
    segments = tuple(part if isinstance(part, Segment) else Segment(str(part)) for part in parts)
    commands = Hint(*(part for part in parts if not isinstance(part, Segment))).commands
    return Paragraph(segments, indent, commands)


def build_text_block(*parts: Part, joined: bool = False) -> Block:
    return Block(build_paragraph(*parts), joined=joined)


def build_list_block(
    title: Paragraph | None, items: Iterable[str | Message], noun: str = "entries"
) -> Block:
    """Build a bulleted list. Further lines of an item are indented below its first line."""
    entries = []
    for item in items:
        first, *rest = (load_hint(line, serialize_commands(item)) for line in str(item).split("\n"))
        below = [build_paragraph(line, indent=4) for line in rest if line.text.strip()]
        entries.append((build_paragraph("- ", first), *below))
    return Block(title, entries=tuple(entries), noun=noun)


def lay_out(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> list[Line]:
    """Titles and the first item of each block remain, even if they exceed the height."""
    width = max(width, MIN_WIDTH)
    wrapped = [(block, *_wrap_block(block, width)) for block in document]

    def join_blocks(limit: int | None) -> list[Line]:
        lines: list[Line] = []
        for block, heading, items in wrapped:
            if lines and not block.joined:
                lines.append(())
            if limit and not block.complete:
                lines += chain(heading, *_shorten(items, limit, width, block.noun))
            else:
                lines += chain(heading, *items)
        return lines

    # One limit for all blocks takes the lines from the longest ones.
    for limit in (None, *range(height or 0, 0, -1)):
        lines = join_blocks(limit)
        if height is None or _measure_height(lines, width) <= height:
            break
    return lines


def render_text(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> str:
    return strip_styles(lay_out(document, width, height))


def strip_styles(lines: Iterable[Line]) -> str:
    return "\n".join(map(_get_text, lines))


def locate_styles(lines: Iterable[Line]) -> list[tuple[int, int, int, str]]:
    """Return (line, start, end, style), with which the outputter colors the plain text."""
    return [
        (number, end - len(segment.text), end, segment.style)
        for number, line in enumerate(lines)
        for segment, end in zip(line, accumulate(len(each.text) for each in line), strict=True)
        if segment.style
    ]


def _get_text(segments: Iterable[Segment]) -> str:
    return "".join(segment.text for segment in segments)


def _measure_height(lines: Iterable[Line], width: int) -> int:
    """A terminal continues a long line on the next one."""
    return sum(math.ceil(len(_get_text(line)) / width) or 1 for line in lines)


def _count_fitting(heights: Iterable[int], limit: int) -> int:
    return len(list(takewhile(lambda total: total <= limit, accumulate(heights))))


def _shorten(items: Sequence[list[Line]], limit: int, width: int, noun: str) -> list[list[Line]]:
    kept = [_shorten_item(item, width) for item in items[:limit]]
    count = _count_fitting((_measure_height(item, width) for item in kept), limit) or 1
    if count >= len(items):
        return kept
    return [
        *kept[:count],
        [(Segment(f"  … and {len(items) - count} more {noun}: see --out=json"),)],
    ]


def _shorten_item(lines: list[Line], width: int) -> list[Line]:
    heights = [_measure_height([line], width) for line in lines]
    if sum(heights) <= MAX_ENTRY_LINES:
        return lines
    kept = lines[: _count_fitting(heights, MAX_ENTRY_LINES - 1)]
    # A host can send any amount of text that looks like one path.
    return [*(kept or [(Segment(_get_text(lines[0])[:width]),)]), (Segment("    …"),)]


def _wrap_block(block: Block, width: int) -> tuple[list[Line], list[list[Line]]]:
    """Return the lines of the title and the header, and those of each row or entry."""
    heading = _wrap(block.title, width) if block.title else []
    items = []
    if block.rows:
        header = [[Segment(text, "title") for text in block.header]] if block.header else []
        items = _wrap_table([*header, *block.rows], width)
        heading += items.pop(0) if header else []
    items += [[line for each in entry for line in _wrap(each, width)] for entry in block.entries]
    return heading, items


def _wrap_table(rows: Sequence[Row], width: int) -> list[list[Line]]:
    cells = [list(map(build_paragraph, row)) for row in rows]
    widths = _fit_columns(list(zip(*cells, strict=True)), width)

    def wrap_row(row: Sequence[Paragraph]) -> Iterable[Line]:
        wrapped = [_wrap(cell, room, hanging=0) for cell, room in zip(row, widths, strict=True)]
        for pieces in zip_longest(*wrapped, fillvalue=()):
            line: Line = ()
            padding = 0
            for piece, room in zip(pieces, widths, strict=True):
                if piece:
                    line += (Segment(" " * padding), *piece)
                    padding = 0
                padding += max(room - len(_get_text(piece)), 0) + COLUMN_GAP
            yield line

    return [list(wrap_row(row)) for row in cells]


def _fit_columns(columns: Sequence[Sequence[Paragraph]], width: int) -> list[int]:
    """Narrow the widest columns. Those that would have to split a word come last."""
    widths, word_widths = [], []
    for column in columns:
        texts = [_mask(_get_text(_clean(cell.segments)), cell.commands) for cell in column]
        longest_word = max(len(word) for text in texts for word in text.split(" "))
        widths.append(min(max(map(len, texts)), width))
        word_widths.append(min(longest_word, MAX_WORD_LENGTH))
    for _ in range(sum(widths) + COLUMN_GAP * (len(widths) - 1) - width):
        widest = max(range(len(widths)), key=lambda i: (widths[i] > word_widths[i], widths[i]))
        widths[widest] -= 1
    return widths


def _wrap(paragraph: Paragraph, width: int, hanging: int = HANGING_INDENT) -> list[Line]:
    segments = _clean(paragraph.segments)
    masked = _mask(_get_text(segments), paragraph.commands)
    lines: list[Line] = []
    end = 0
    for piece in _break_lines(masked, max(width - paragraph.indent, 1), hanging):
        start = masked.index(piece, end)
        end = start + len(piece)
        indent = paragraph.indent + (hanging if lines else 0)
        lines.append((Segment(" " * indent), *_slice(segments, start, end)))
    return lines or [()]


def _break_lines(masked: str, width: int, hanging: int) -> Iterable[str]:
    wrapper = textwrap.TextWrapper(
        width, subsequent_indent=" " * hanging, break_long_words=False, break_on_hyphens=False
    )
    for line in wrapper.wrap(masked):
        if len(line) <= width or _MASK in line or "/" in line:
            yield line.lstrip()
        else:
            # It is one word, and nothing that anyone copies.
            yield from textwrap.wrap(line.lstrip(), width - hanging)


def _clean(segments: Iterable[Segment]) -> list[Segment]:
    """Collapse whitespace, also between segments, and escape control characters."""
    cleaned: list[Segment] = []
    for raw, style in segments:
        text = escape_control_chars(re.sub(r"\s+", " ", raw))
        if not cleaned or cleaned[-1].text.endswith(" "):
            text = text.lstrip()
        if text:
            cleaned.append(Segment(text, style))
    return cleaned


def _mask(text: str, commands: Iterable[Command]) -> str:
    """Make one word of each command and quoted path, without changing any position."""
    cleaned = [Command(_get_text(_clean([Segment(each.text)])).rstrip()) for each in commands]
    masked = "".join(
        _MASK * len(part.text) if isinstance(part, Command) else part
        for part in split_at_commands(text, cleaned)
    )
    return _QUOTED_PATH.sub(lambda path: _MASK * len(path[0]), masked).rstrip()


def _slice(segments: Iterable[Segment], start: int, end: int) -> Iterable[Segment]:
    for text, style in segments:
        if piece := text[max(start, 0) : max(end, 0)]:
            yield Segment(piece, style)
        start, end = start - len(text), end - len(text)

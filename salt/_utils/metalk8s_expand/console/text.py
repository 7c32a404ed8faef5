"""Lay out documents of paragraphs, lists and tables for a terminal."""

from __future__ import annotations

import itertools
import re
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from metalk8s_expand.sanitize import escape_control_chars

# The columns of an output that is no terminal, and the most lines of a document.
WIDTH = 80
HEIGHT = 60
# The least width of a document. Narrower terminals wrap the lines themselves.
NARROWEST = 40
GAP = "  "
# The further lines of a paragraph have so many columns more before them.
HANG = 2
# A path or an identity of at most this length is wrapped only if no other column can shrink.
LONG_WORD = 40
# The most lines of one entry of a document that is too long.
LONGEST_ENTRY = 12
_SPACES = re.compile(r"\s+")

Style = Literal["", "title", "good", "bad", "warn", "add", "change", "remove"]
# The most characters of names in a cell or a heading, and in a sentence.
SHORT = 120


class Segment(NamedTuple):
    """A part of a line, and what it means."""

    text: str
    style: Style = ""


WARNING = Segment("Warning: ", "warn")
Part = str | Segment
Line = tuple[Segment, ...]
Row = Sequence[Part]


@dataclass(frozen=True)
class Paragraph:
    """Text that is wrapped, behind ``indent`` columns."""

    segments: Line
    indent: int = 0


# What belongs together: it is shown as a whole or counted.
Entry = tuple[Paragraph, ...]


@dataclass(frozen=True)
class Block:
    """A title, then a table or entries; the most important entry comes first.

    If the document is too long, the last entries are counted as so many ``noun``. A block that is
    ``joined`` has no empty line before it.
    """

    title: Paragraph | None = None
    header: tuple[str, ...] = ()
    rows: tuple[Row, ...] = ()
    entries: tuple[Entry, ...] = ()
    noun: str = "entries"
    joined: bool = False


Document = Sequence[Block]
# A block, the lines of its title and header, and those of each entry.
_LaidOut = tuple[Block, list[Line], list[list[Line]]]


def build_paragraph(*parts: Part, indent: int = 0) -> Paragraph:
    """Return a paragraph of these parts. A part without style is a string."""
    return Paragraph(tuple(_segment(part) for part in parts), indent)


def build_text_block(*parts: Part, joined: bool = False) -> Block:
    """Return a block of one paragraph."""
    return Block(build_paragraph(*parts), joined=joined)


def build_list_block(title: Paragraph | None, items: Iterable[str], noun: str = "entries") -> Block:
    """Return a block with one entry, behind a dash, for each of these texts.

    Each further line of a text is a paragraph below its first one.
    """
    entries = []
    for item in items:
        first, *others = item.split("\n")
        below = [build_paragraph(line.strip(), indent=4) for line in others if line.strip()]
        entries.append((build_paragraph(f"- {first.strip()}"), *below))
    return Block(title, entries=tuple(entries), noun=noun)


def lay_out(document: Document, width: int = WIDTH, height: int | None = HEIGHT) -> list[Line]:
    """Return the lines of a document, each at most ``width`` columns wide.

    They are at most ``height`` lines, if the titles and first entries alone are fewer: the longest
    blocks lose their last entries, which are counted.
    """
    width = max(width, NARROWEST)
    blocks = []
    for block in document:
        head = [] if block.title is None else _wrapped(block.title, width)
        entries = _table_lines(block.header, block.rows, width) if block.rows else []
        if block.rows and block.header:
            head += entries.pop(0)
        for entry in block.entries:
            entries.append([line for part in entry for line in _wrapped(part, width)])
        blocks.append((block, head, entries))
    lines = _lines(blocks, None)
    if height is not None:
        for room in range(height, 0, -1):
            if len(lines) > height:
                lines = _lines(blocks, room)
    return lines


def strip_styles(lines: Iterable[Line]) -> str:
    """Return the text of these lines without styles."""
    return "\n".join("".join(segment.text for segment in line) for line in lines)


def render_text(document: Document, width: int = WIDTH, height: int | None = HEIGHT) -> str:
    """Return the text of a document without styles."""
    return strip_styles(lay_out(document, width, height))


def locate_styles(lines: Iterable[Line]) -> list[tuple[int, int, int, str]]:
    """Return where the text of ``plain`` has a style: line, first column, end column and style."""
    places: list[tuple[int, int, int, str]] = []
    for number, line in enumerate(lines):
        column = 0
        for segment in line:
            if segment.style:
                places.append((number, column, column + len(segment.text), segment.style))
            column += len(segment.text)
    return places


def _lines(blocks: Iterable[_LaidOut], room: int | None) -> list[Line]:
    """Return the lines of the blocks; the entries of each take at most ``room`` lines.

    The first entry is always there.
    """
    lines: list[Line] = []
    for block, head, entries in blocks:
        if lines and not block.joined:
            lines.append(())
        lines += head
        used = 0
        for number, entry in enumerate(entries):
            shown = entry
            if room is not None and len(entry) > LONGEST_ENTRY:
                shown = [*entry[: LONGEST_ENTRY - 1], (Segment("    …"),)]
            used += len(shown)
            if room is not None and number and used > room:
                more = len(entries) - number
                lines.append((Segment(f"  … and {more} more {block.noun}: see --out=json"),))
                break
            lines += shown
    return lines


def _segment(part: Part) -> Segment:
    return part if isinstance(part, Segment) else Segment(part)


def _wrapped(part: Paragraph, width: int) -> list[Line]:
    """Wrap a paragraph at spaces, and keep the style of each character."""
    characters: list[Segment] = []
    for segment in part.segments:
        for character in escape_control_chars(_SPACES.sub(" ", segment.text)):
            if character != " " or (characters and characters[-1].text != " "):
                characters.append(Segment(character, segment.style))
    text = "".join(character.text for character in characters)
    wrapper = textwrap.TextWrapper(
        width,
        initial_indent=" " * part.indent,
        subsequent_indent=" " * (part.indent + HANG),
        break_on_hyphens=False,
    )
    lines, start = [], 0
    for line in wrapper.wrap(text) or [""]:
        words = line.lstrip()
        start = text.index(words, start)
        margin = Segment(" " * (len(line) - len(words)))
        lines.append(_joined([margin, *characters[start : start + len(words)]]))
        start += len(words)
    return lines


def _joined(segments: Iterable[Segment]) -> Line:
    """Return the segments with equal neighbors as one, and without trailing spaces."""
    shown = [segment for segment in segments if segment.text]
    merged = [
        Segment("".join(segment.text for segment in equal), style)
        for style, equal in itertools.groupby(shown, lambda segment: segment.style)
    ]
    while merged and not merged[-1].text.rstrip():
        merged.pop()
    if merged:
        merged[-1] = Segment(merged[-1].text.rstrip(), merged[-1].style)
    return tuple(merged)


def _table_lines(header: Sequence[str], rows: Sequence[Row], width: int) -> list[list[Line]]:
    """Return the lines of the header, if any, and of each row; the widest columns shrink to fit."""
    cells = [[Segment(name, "title") for name in header]] if header else []
    for row in rows:
        parts = map(_segment, row)
        cells.append(
            [Segment(escape_control_chars(" ".join(text.split())), style) for text, style in parts]
        )
    columns = list(zip(*cells, strict=True))
    natural = [max(len(cell.text) for cell in column) for column in columns]
    least = []
    for column in columns:
        words = [word for cell in column for word in cell.text.split()]
        least.append(min(max(map(len, words), default=1), LONG_WORD))
    widths = _column_widths(natural, least, width - len(GAP) * (len(columns) - 1))
    return [_row_lines(row, widths) for row in cells]


def _column_widths(natural: Sequence[int], words: Sequence[int], available: int) -> list[int]:
    """Return column widths that fit into the available width; the widest columns shrink first.

    A column becomes narrower than its longest word only if no other column can shrink.
    """
    widths = list(natural)
    for least in (words, [1] * len(widths)):
        while sum(widths) > available:
            wide = [i for i, size in enumerate(widths) if size > least[i]]
            if not wide:
                break
            widths[max(wide, key=widths.__getitem__)] -= 1
    return widths


def _row_lines(row: Sequence[Segment], widths: Sequence[int]) -> list[Line]:
    cells = [
        textwrap.wrap(cell.text, width, break_on_hyphens=False) or [""]
        for cell, width in zip(row, widths, strict=True)
    ]
    lines = []
    for parts in itertools.zip_longest(*cells, fillvalue=""):
        segments = []
        for part, cell, width in zip(parts, row, widths, strict=True):
            segments += [Segment(part, cell.style), Segment(" " * (width - len(part)) + GAP)]
        lines.append(_joined(segments))
    return lines

"""Lay out documents of paragraphs, lists and tables for a terminal.

Each command describes its output as a document: a list of blocks. A block is one section of the
output, with an optional title and a table or a list. ``lay_out`` wraps the blocks to the terminal's
width and omits the end of long lists. The extension's Salt outputter then turns the styles into
colors.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from metalk8s_expand.platform.console.wrapping import measure_longest_unit, wrap
from metalk8s_expand.platform.hints import Command, Hint, Message, load_hint, serialize_commands
from metalk8s_expand.platform.sanitize import escape_control_chars

# The width of output that does not go to a terminal.
DEFAULT_WIDTH = 80
# Documents with more lines than this are shortened.
MAX_HEIGHT = 60
# Narrower terminals have to wrap the lines themselves.
MIN_WIDTH = 40
# The limit for a list of node names in a table cell or a heading, in characters.
MAX_CELL_LENGTH = 120
COLUMN_GAP = "  "
# The extra indentation of a paragraph's continuation lines.
HANGING_INDENT = 2
# A column becomes narrower than a word of up to this length only if no other column can shrink.
MAX_UNBROKEN_WORD_LENGTH = 40
# When a document is shortened, each entry is cut to this many lines.
MAX_ENTRY_LINES = 12
_WHITESPACE = re.compile(r"\s+")

Style = Literal["", "title", "good", "bad", "warn", "add", "change", "remove"]


class Segment(NamedTuple):
    """A piece of terminal text with one style, such as "warn", which determines its color."""

    text: str
    style: Style = ""


WARNING = Segment("Warning: ", "warn")
# Only a segment has a style.
Part = str | Message | Segment
Line = tuple[Segment, ...]
Row = Sequence[Part]


@dataclass(frozen=True)
class Paragraph:
    """Text to be wrapped at spaces, except inside a command."""

    segments: Line
    # The left margin, in columns.
    indent: int = 0
    # The commands that occur in the text.
    commands: tuple[Command, ...] = ()


class _Cell(NamedTuple):
    """A table cell that is ready to be wrapped."""

    content: Hint
    style: Style


# One item of a list. When a document is shortened, its paragraphs are kept or omitted together.
Entry = tuple[Paragraph, ...]


@dataclass(frozen=True)
class Block:
    """One section of terminal output: an optional title, followed by a table or a list.

    Put the most important rows or entries first: if the output is too long, the last ones are
    omitted.
    """

    title: Paragraph | None = None
    # The column headings of the table.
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


@dataclass(frozen=True)
class _WrappedBlock:
    """One section of terminal output (a title and a table or list), broken into screen lines.

    It still has all of its rows or list entries. Their lines are kept apart, so that whole rows or
    entries can be dropped from the end if the output exceeds the height limit of ``lay_out``.
    """

    block: Block
    # The lines of the title and the table header.
    heading: list[Line]
    # The lines of each row or entry.
    entries: list[list[Line]]


def build_paragraph(*parts: Part, indent: int = 0) -> Paragraph:
    """Build a paragraph of terminal output from strings, messages and styled pieces of text."""
    commands = Hint(*map(_to_hint, parts)).commands
    return Paragraph(tuple(_to_segment(part) for part in parts), indent, commands)


def build_text_block(*parts: Part, joined: bool = False) -> Block:
    """Build a section of terminal output that consists of a single paragraph.

    With ``joined``, no blank line separates it from the previous section.
    """
    return Block(build_paragraph(*parts), joined=joined)


def build_list_block(
    title: Paragraph | None, items: Iterable[str | Message], noun: str = "entries"
) -> Block:
    """Build a section of terminal output that shows ``items`` as a bulleted list.

    Further lines of an item are indented below its first line. ``noun`` is used if the list has to
    be cut short, as in "and 5 more entries".
    """
    entries = []
    for item in items:
        commands = serialize_commands(item)
        first_line, *further_lines = str(item).split("\n")
        paragraphs = [build_paragraph("- ", load_hint(first_line, commands))]
        for line in further_lines:
            if line.strip():
                paragraphs.append(build_paragraph(load_hint(line, commands), indent=4))
        entries.append(tuple(paragraphs))
    return Block(title, entries=tuple(entries), noun=noun)


def lay_out(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> list[Line]:
    """Convert sections of output (``document``) to terminal lines of at most ``width`` columns.

    Only a path or a command can make a line longer, because those are never split.

    If there are more than ``height`` lines, the last rows or list entries of the longest sections
    are replaced with "and N more". Titles and the first entry of each section always remain, even
    if they exceed ``height``. With ``height=None``, nothing is omitted.
    """
    width = max(width, MIN_WIDTH)
    blocks = [_wrap_block(block, width) for block in document]
    lines = _join_blocks(blocks, None, width)
    if height is None or all(block.complete for block in document):
        return lines
    for max_block_lines in range(height, 0, -1):
        if _count_screen_lines(lines, width) <= height:
            break
        lines = _join_blocks(blocks, max_block_lines, width)
    return lines


def strip_styles(lines: Iterable[Line]) -> str:
    """Join lines into plain text."""
    return "\n".join(_join_text(line) for line in lines)


def render_text(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> str:
    """Format sections of output as one string without colors, wrapped to ``width`` columns.

    Long tables and lists are cut short to fit in ``height`` lines, unless that is None.
    """
    return strip_styles(lay_out(document, width, height))


def locate_styles(lines: Iterable[Line]) -> list[tuple[int, int, int, str]]:
    """Return (line number, start column, end column, style) for each styled piece of text.

    This lets a runner return plain text, which the Salt outputter can still color.
    """
    ranges: list[tuple[int, int, int, str]] = []
    for line_number, line in enumerate(lines):
        start = 0
        for segment in line:
            end = start + len(segment.text)
            if segment.style:
                ranges.append((line_number, start, end, segment.style))
            start = end
    return ranges


def _to_segment(part: Part) -> Segment:
    return part if isinstance(part, Segment) else Segment(str(part))


def _to_hint(part: Part) -> Hint:
    return Hint(part.text if isinstance(part, Segment) else part)


def _clean_text(text: str) -> str:
    """Collapse whitespace and escape control characters."""
    return escape_control_chars(" ".join(text.split()))


def _join_text(segments: Iterable[Segment]) -> str:
    return "".join(segment.text for segment in segments)


def _wrap_block(block: Block, width: int) -> _WrappedBlock:
    heading: list[Line] = []
    if block.title is not None:
        heading = _wrap_paragraph(block.title, width)

    entries: list[list[Line]] = []
    if block.rows:
        entries = _wrap_table(block.header, block.rows, width)
        if block.header:
            heading += entries.pop(0)
    for entry in block.entries:
        lines = []
        for paragraph in entry:
            lines += _wrap_paragraph(paragraph, width)
        entries.append(lines)
    return _WrappedBlock(block, heading, entries)


def _join_blocks(
    blocks: Iterable[_WrappedBlock], max_block_lines: int | None, width: int
) -> list[Line]:
    """Concatenate the lines of several sections of output, normally with blank lines between.

    Unless ``max_block_lines`` is None, each section's table or list is cut to about that many
    lines.
    """
    lines: list[Line] = []
    for wrapped in blocks:
        if lines and not wrapped.block.joined:
            lines.append(())
        lines += wrapped.heading
        if max_block_lines is None or wrapped.block.complete:
            lines += itertools.chain.from_iterable(wrapped.entries)
        else:
            lines += _shorten_entries(wrapped, max_block_lines, width)
    return lines


def _shorten_entries(wrapped: _WrappedBlock, max_lines: int, width: int) -> list[Line]:
    """Return the lines of as many of a section's rows or list entries as fit in ``max_lines``.

    The first is always included. If any are omitted, a last line says how many.
    """
    lines: list[Line] = []
    used = 0
    for index, entry in enumerate(wrapped.entries):
        entry_lines = _shorten_entry(entry, width)
        used += _count_screen_lines(entry_lines, width)
        if index > 0 and used > max_lines:
            omitted = len(wrapped.entries) - index
            lines.append((Segment(f"  … and {omitted} more {wrapped.block.noun}: see --out=json"),))
            break
        lines += entry_lines
    return lines


def _shorten_entry(entry: list[Line], width: int) -> list[Line]:
    """Cut a row or list entry to ``MAX_ENTRY_LINES`` lines on the screen."""
    if _count_screen_lines(entry, width) <= MAX_ENTRY_LINES:
        return entry
    room = MAX_ENTRY_LINES - 1
    lines = []
    for line in entry:
        room -= _count_screen_lines([line], width)
        if room < 0:
            break
        lines.append(line)
    if not lines:
        # A host can send any amount of text that looks like one path.
        lines.append((Segment(_join_text(entry[0])[:width]),))
    return [*lines, (Segment("    …"),)]


def _count_screen_lines(lines: Iterable[Line], width: int) -> int:
    """Count lines as a terminal shows them: it continues a long line on the next one."""
    return sum(math.ceil(len(_join_text(line)) / width) or 1 for line in lines)


def _wrap_paragraph(paragraph: Paragraph, width: int) -> list[Line]:
    """Wrap a paragraph, preserving the style of each character."""
    characters = _split_characters(paragraph.segments)
    commands = [_clean_text(command.text) for command in paragraph.commands]
    text = load_hint(_join_text(characters).rstrip(), commands)
    indent = paragraph.indent
    lines = []
    for start, end in wrap(text, width - indent, width - indent - HANGING_INDENT):
        lines.append(_merge_segments([Segment(" " * indent), *characters[start:end]]))
        indent = paragraph.indent + HANGING_INDENT
    return lines


def _split_characters(segments: Iterable[Segment]) -> list[Segment]:
    """Return one segment per character, with whitespace collapsed and control codes escaped."""
    characters: list[Segment] = []
    for segment in segments:
        for character in escape_control_chars(_WHITESPACE.sub(" ", segment.text)):
            is_word_start = not characters or characters[-1].text == " "
            if character == " " and is_word_start:
                continue
            characters.append(Segment(character, segment.style))
    return characters


def _merge_segments(segments: Iterable[Segment]) -> Line:
    """Merge adjacent segments of the same style, and strip trailing spaces."""
    non_empty = [segment for segment in segments if segment.text]
    merged = []
    for style, group in itertools.groupby(non_empty, lambda segment: segment.style):
        merged.append(Segment(_join_text(group), style))
    while merged and not merged[-1].text.rstrip():
        merged.pop()
    if merged:
        merged[-1] = Segment(merged[-1].text.rstrip(), merged[-1].style)
    return tuple(merged)


def _wrap_table(header: Sequence[str], rows: Sequence[Row], width: int) -> list[list[Line]]:
    """Return the lines of each table row, starting with the header if there is one."""
    table = []
    if header:
        table.append([_Cell(Hint(heading), "title") for heading in header])
    for row in rows:
        table.append([_clean_cell(cell) for cell in row])
    columns = list(zip(*table, strict=True))
    available_width = width - len(COLUMN_GAP) * (len(columns) - 1)
    widths = _fit_columns(columns, available_width)
    return [_wrap_row(row, widths) for row in table]


def _clean_cell(cell: Part) -> _Cell:
    return _Cell(_to_hint(cell).transform(_clean_text), _to_segment(cell).style)


def _fit_columns(columns: Sequence[Sequence[_Cell]], available_width: int) -> list[int]:
    """Return column widths that fit in ``available_width``, shrinking the widest columns first.

    A column becomes narrower than its longest word only if no other column can shrink.
    """
    widths = []
    word_widths = []
    for column in columns:
        widths.append(max(len(cell.content.text) for cell in column))
        longest_word = max(1, *(measure_longest_unit(cell.content) for cell in column))
        word_widths.append(min(longest_word, MAX_UNBROKEN_WORD_LENGTH))

    for min_widths in (word_widths, [1] * len(widths)):
        while sum(widths) > available_width:
            shrinkable = [index for index, width in enumerate(widths) if width > min_widths[index]]
            if not shrinkable:
                break
            widest = max(shrinkable, key=lambda index: widths[index])
            widths[widest] -= 1
    return widths


def _wrap_row(row: Sequence[_Cell], widths: Sequence[int]) -> list[Line]:
    wrapped_cells = []
    for cell, width in zip(row, widths, strict=True):
        spans = wrap(cell.content, width)
        wrapped_cells.append([cell.content.text[start:end] for start, end in spans])

    lines = []
    for texts in itertools.zip_longest(*wrapped_cells, fillvalue=""):
        segments = []
        for text, cell, width in zip(texts, row, widths, strict=True):
            padding = " " * (width - len(text)) + COLUMN_GAP
            segments += [Segment(text, cell.style), Segment(padding)]
        lines.append(_merge_segments(segments))
    return lines

"""Lay out documents of paragraphs, lists and tables for a terminal.

Each command describes its output as a document: a list of blocks. A block is one section of the
output, with an optional title and a table or a list. ``lay_out`` wraps the blocks to the terminal's
width and omits the end of long lists. The extension's Salt outputter then turns the styles into
colors.

Operators copy paths, URLs and commands from the output, so those are never split, even if that
makes a line too long.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from metalk8s_expand.platform.messages import Command, Hint, Message, split_at_commands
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
# Text for the terminal cannot contain this, because control characters are escaped.
_COMMAND_MASK = "\0"
# A word, or a quoted path with spaces.
_WORD = re.compile(r"""\(?(?:'/[^']*'|"/[^"]*")\S*|\S+""")

Style = Literal["", "title", "good", "bad", "warn", "add", "change", "remove"]


class Segment(NamedTuple):
    """A piece of text with one style, which determines its color."""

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


class _WrappedBlock(NamedTuple):
    block: Block
    # The lines of the title and the table header.
    heading: list[Line]
    # The lines of each row or entry. They are kept apart, so that whole ones can be omitted.
    entries: list[list[Line]]


def build_paragraph(*parts: Part, indent: int = 0) -> Paragraph:
    commands = Hint(*map(_to_hint, parts)).commands
    return Paragraph(tuple(_to_segment(part) for part in parts), indent, commands)


def build_text_block(*parts: Part, joined: bool = False) -> Block:
    return Block(build_paragraph(*parts), joined=joined)


def build_list_block(
    title: Paragraph | None, items: Iterable[str | Message], noun: str = "entries"
) -> Block:
    """Build a bulleted list. Further lines of an item are indented below its first line."""
    entries = []
    for item in items:
        commands = Hint(item).commands
        first, *rest = (split_at_commands(line, commands) for line in str(item).split("\n"))
        paragraphs = [build_paragraph("- ", Hint(*first))]
        for line in (Hint(*parts) for parts in rest):
            if line.text.strip():
                paragraphs.append(build_paragraph(line, indent=4))
        entries.append(tuple(paragraphs))
    return Block(title, entries=tuple(entries), noun=noun)


def lay_out(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> list[Line]:
    """Wrap a document to ``width`` columns, and shorten its longest blocks to fit ``height`` lines.

    Titles and the first entry of each block always remain. With ``height=None``, everything does.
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
    return "\n".join(_join_text(line) for line in lines)


def render_text(
    document: Document, width: int = DEFAULT_WIDTH, height: int | None = MAX_HEIGHT
) -> str:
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
    return escape_control_chars(" ".join(text.split()))


def _join_text(segments: Iterable[Segment]) -> str:
    return "".join(segment.text for segment in segments)


def _wrap_block(block: Block, width: int) -> _WrappedBlock:
    heading = _wrap_paragraph(block.title, width) if block.title else []
    entries: list[list[Line]] = []
    if block.rows:
        entries = _wrap_table(block.header, block.rows, width)
        if block.header:
            heading += entries.pop(0)
    for entry in block.entries:
        entries.append([line for paragraph in entry for line in _wrap_paragraph(paragraph, width)])
    return _WrappedBlock(block, heading, entries)


def _join_blocks(
    blocks: Iterable[_WrappedBlock], max_block_lines: int | None, width: int
) -> list[Line]:
    """Unless ``max_block_lines`` is None, each table or list is cut to about that many lines."""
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
    """Keep the first row or entry, and as many more as fit. A last line counts the rest."""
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
    commands = [Command(_clean_text(command.text)) for command in paragraph.commands]
    text = Hint(*split_at_commands(_join_text(characters).rstrip(), commands))
    indent = paragraph.indent
    lines = []
    for start, end in _break_lines(text, width - indent, width - indent - HANGING_INDENT):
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
        words = (word for cell in column for word in _find_words(cell.content))
        longest_word = max((len(word.group()) for word in words), default=1)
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
        spans = _break_lines(cell.content, width, width)
        wrapped_cells.append([cell.content.text[start:end] for start, end in spans])

    lines = []
    for texts in itertools.zip_longest(*wrapped_cells, fillvalue=""):
        segments = []
        for text, cell, width in zip(texts, row, widths, strict=True):
            padding = " " * (width - len(text)) + COLUMN_GAP
            segments += [Segment(text, cell.style), Segment(padding)]
        lines.append(_merge_segments(segments))
    return lines


def _break_lines(hint: Hint, width: int, next_width: int) -> list[tuple[int, int]]:
    """Return the start and end of each line in a text whose words are separated by single spaces.

    The first line has room for ``width`` characters, and the others for ``next_width``. A path or
    a command that does not fit gets a longer line of its own. Other words are split if necessary.
    """
    if len(hint.text) <= width:
        return [(0, len(hint.text))]
    width, next_width = max(width, 1), max(next_width, 1)
    lines: list[tuple[int, int]] = []
    for word in _find_words(hint):
        start, end = word.span()
        if lines and end - lines[-1][0] <= (width if len(lines) == 1 else next_width):
            lines[-1] = (lines[-1][0], end)
            continue
        is_protected = _COMMAND_MASK in word.group() or "/" in word.group()
        while start < end:
            line_end = end if is_protected else min(start + (next_width if lines else width), end)
            lines.append((start, line_end))
            start = line_end
    return lines or [(0, 0)]


def _find_words(hint: Hint) -> Iterator[re.Match[str]]:
    # With its spaces masked, a command forms one word with the punctuation around it.
    masked = "".join(
        _COMMAND_MASK * len(part.text) if isinstance(part, Command) else part
        for part in hint.split_at_commands()
    )
    return _WORD.finditer(masked)

"""Text for a terminal, of which all reports are made: blocks, groups of nodes, and errors.

A document is a sequence of blocks, a block is a title with entries or rows of a table, and every
part of a line has a style. A style says what the part means; the words of the text say it too. The
outputter turns styles into colors. What is the same for several nodes stands once, so that a fleet
fits on a screen.
"""

from __future__ import annotations

import itertools
import re
import textwrap
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, TypeVar

from metalk8s_expand.domain.node.name_ranges import listed
from metalk8s_expand.errors import visible

# The columns of an output that is no terminal, and the most lines of a document.
WIDTH, HEIGHT = 80, 60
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

Item = TypeVar("Item")

# Up to this many nodes have a row or a line each.
ONE_BY_ONE = 16
# The most characters of names in a cell or a heading, and in a sentence.
SHORT, LONG = 120, 200
# A sentence about a node begins with its name.
_ABOUT = re.compile(r"([Nn]ode )?([a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)(: | (?=is |was |lacks |has ))")
# What differs between two nodes for the same cause: numbers, addresses, identities.
_VARIABLE = re.compile(r"(?<![a-f])[a-f]*[0-9][0-9a-f]*")
_NAME = "\0"

Object = Mapping[str, Any]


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


def paragraph(*parts: Part, indent: int = 0) -> Paragraph:
    """Return a paragraph of these parts. A part without style is a string."""
    return Paragraph(tuple(_segment(part) for part in parts), indent)


def text_block(*parts: Part, joined: bool = False) -> Block:
    """Return a block of one paragraph."""
    return Block(paragraph(*parts), joined=joined)


def list_block(title: Paragraph | None, items: Iterable[str], noun: str = "entries") -> Block:
    """Return a block with one entry, behind a dash, for each of these texts.

    Each further line of a text is a paragraph below its first one.
    """
    entries = []
    for item in items:
        first, *others = item.split("\n")
        below = [paragraph(line.strip(), indent=4) for line in others if line.strip()]
        entries.append((paragraph(f"- {first.strip()}"), *below))
    return Block(title, entries=tuple(entries), noun=noun)


def fitted(document: Document, width: int = WIDTH, height: int | None = HEIGHT) -> list[Line]:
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


def plain(lines: Iterable[Line]) -> str:
    """Return the text of these lines without styles."""
    return "\n".join("".join(segment.text for segment in line) for line in lines)


def text_of(document: Document, width: int = WIDTH, height: int | None = HEIGHT) -> str:
    """Return the text of a document without styles."""
    return plain(fitted(document, width, height))


def styles_of(lines: Iterable[Line]) -> list[tuple[int, int, int, str]]:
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
        for character in visible(_SPACES.sub(" ", segment.text)):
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
        cells.append([Segment(visible(" ".join(text.split())), style) for text, style in parts])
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


def counted(count: int, one: str, many: str = "") -> str:
    """Return the number with its noun, such as ``1 node`` and ``2 nodes``."""
    return f"{count} {one if count == 1 else many or one + 's'}"


def seconds_of(values: Sequence[float]) -> str:
    """Return the seconds of one node, or of the fastest and the slowest of several."""
    fastest, slowest = f"{min(values):.1f}", f"{max(values):.1f}"
    return slowest if fastest == slowest else f"{fastest} to {slowest}"


def named(names: Collection[str], longest: int, noun: str = " nodes") -> str:
    """Return the names as one text, with their number if there are several."""
    number = f" ({len(names)}{noun})" if len(names) > 1 else ""
    return listed(list(names), longest) + number


def by_row(
    items: Collection[Item], about: Callable[[Item], tuple[str, Hashable]]
) -> list[tuple[str, list[Item]]]:
    """Return the items of each row of a table, behind the names of their nodes.

    ``about`` returns the name of an item's node, and what is equal for the nodes of one row. Up to
    ``ONE_BY_ONE`` items have a row each.
    """
    few = len(items) <= ONE_BY_ONE
    rows = _together(items, about, lambda name, values: name if few else values)
    return [(named(names, SHORT, ""), equal) for names, _, equal in rows]


def by_cause(
    items: Iterable[Item], about: Callable[[Item], tuple[str, str]], longest: int = LONG
) -> list[tuple[str, list[Item]]]:
    """Return the items of each cause, behind the names of their nodes.

    ``about`` returns the name of an item's node, and what is said about it. The first item stands
    for all: if another one has other numbers in its text, the first name is called an example.
    """
    causes = []
    for names, texts, similar in _together(items, about, _cause):
        different = len(set(names)) > 1 and len(set(texts)) > 1
        example = f", such as {names[0]}" if different else ""
        causes.append((named(dict.fromkeys(names), longest) + example, similar))
    return causes


def sentences(texts: Iterable[str], known: Collection[str] = ()) -> list[str]:
    """Return sentences about nodes, such as ``node w-1: no answer``; each cause once.

    A sentence begins with the word node and a name, or with one of the ``known`` names. A sentence
    of one node, or about something else, stays as it is.
    """

    def about(text: str) -> tuple[str, str]:
        match = _ABOUT.match(text)
        if match is None or not (match[1] or match[2] in known):
            return "", text
        return match[2], text[match.end() :]

    shown = []
    for names, similar in by_cause(dict.fromkeys(texts), about):
        first, others = similar[0], len(similar) - 1
        name, text = about(first)
        if names != name:
            shown.append(f"{names}: {text}")
        else:
            shown.append(f"{first} (and {others} more like it)" if others else first)
    return shown


def block(text: str, noun: str, known: Collection[str] = ()) -> Block:
    """Return the block of a title and of sentences, one behind each dash; each cause once."""
    title, *others = text.split("\n")
    items = sentences([line.removeprefix("- ") for line in others], known)
    return list_block(paragraph(title), items, noun)


def _together(
    items: Iterable[Item],
    about: Callable[[Item], tuple[str, Any]],
    key: Callable[[str, Any], Hashable],
) -> Iterator[tuple[list[str], list[Any], list[Item]]]:
    """Yield the names, what ``about`` returns, and the items for each key."""
    groups: dict[Hashable, tuple[list[str], list[Any], list[Item]]] = {}
    for item in items:
        name, what = about(item)
        names, values, equal = groups.setdefault(key(name, what), ([], [], []))
        names.append(name)
        values.append(what)
        equal.append(item)
    yield from groups.values()


def _cause(name: str, text: str) -> str:
    """Return the text without what differs between nodes."""
    if name:
        text = re.sub(rf"(?<![a-z0-9-]){re.escape(name)}(?![a-z0-9-])", _NAME, text)
    return ("node " if name else "") + _VARIABLE.sub("#", text)


def render_error(error: Object, title: str = "Error") -> list[Block]:
    """Return the document of ``ExpandError.as_dict()``. What several nodes share is there once."""
    node = f"node {error['node']}: " if error.get("node") else ""
    blocks = [Block(paragraph(Segment(f"{title}: ", "bad"), node, message_of(error)))]
    problems = problem_texts(error.get("problems") or ())
    if problems:
        blocks.append(replace(list_block(None, sentences(problems), "problems"), joined=True))
    if last := remedy(error):
        blocks.append(Block(entries=(last,), joined=True))
    return blocks


def message_of(error: Object) -> str:
    """Return the message of an error. That of an older run may be its whole text."""
    return str(error.get("message") or error.get("text"))


def problem_texts(problems: Sequence[Any]) -> list[str]:
    """Return the problems of ``ExpandError.as_dict()`` as sentences."""
    texts = []
    for problem in problems:
        if isinstance(problem, Mapping):
            advice = f"; {problem['remedy']}" if problem.get("remedy") else ""
            value = problem.get("value")
            texts.append(f"{problem['path']}: {problem['message']} (found {value!r}){advice}")
        else:
            texts.append(str(problem))
    return texts


def remedy(error: Object, indent: int = 2) -> tuple[Paragraph, ...]:
    """Return the lines of the next command, the job and the log."""
    return tuple(
        paragraph(Segment(f"{title}:", "title"), f" {error[key]}", indent=indent)
        for title, key in (("do next", "hint"), ("job", "job"), ("log", "log"))
        if error.get(key)
    )


def warning_blocks(
    warnings: Iterable[str], title: Segment = WARNING, known: Collection[str] = ()
) -> list[Block]:
    """Return each warning behind the title; those of one cause once.

    A warning begins with the word node and a name, or with one of the ``known`` names.
    """
    shown = enumerate(sentences(warnings, known))
    return [text_block(title, warning, joined=index > 0) for index, warning in shown]

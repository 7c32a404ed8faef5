"""Print the blocks of a document as HTML, as ``text`` does for a terminal.

All markup comes from ``tag``, which escapes every string that is not the result of another ``tag``.
"""

from __future__ import annotations

import html
from collections.abc import Iterable, Sequence

from metalk8s_expand.platform.console.text import Block, Paragraph, Part, Segment, build_paragraph
from metalk8s_expand.platform.messages import Command, split_at_commands
from metalk8s_expand.platform.sanitize import escape_control_chars

# The further entries of a list are folded away.
MAX_VISIBLE_ENTRIES = 12
_BULLET = Segment("- ")


class Html(str):
    """Text that is not escaped again."""


def join(parts: Iterable[str]) -> Html:
    return Html("".join(part if isinstance(part, Html) else _escape(part) for part in parts))


def tag(selector: str, /, *content: str, **attributes: str) -> Html:
    """Build an element. ``selector`` is its name with any classes, as in "div.panel"."""
    name, *classes = selector.split(".")
    if any(classes):
        attributes["class"] = " ".join(filter(None, classes))
    pairs = "".join(f' {key.replace("_", "-")}="{_escape(v)}"' for key, v in attributes.items())
    return Html(f"<{name}{pairs}>{join(content)}</{name}>")


def fold(summary: str, *content: str) -> Html:
    return tag("details", tag("summary", summary), *content)


def print_blocks(blocks: Iterable[Block], heading: str = "") -> Html:
    """Print blocks below a heading, which takes the place of a title with the same words."""
    parts = []
    for block in blocks:
        if block.title and not (block.rows or block.entries):
            parts.append(_print_paragraph(block.title))
        elif block.title:
            title = "".join(segment.text for segment in block.title.segments).removesuffix(":")
            if title != heading:
                parts.append(tag("h3", title))
        if block.rows:
            parts.append(_print_table(block.header, block.rows))
        entries = [tag("li", *map(_print_paragraph, entry)) for entry in block.entries]
        limit = len(entries) if block.complete else MAX_VISIBLE_ENTRIES
        if entries:
            parts.append(tag("ul.entries", *entries[:limit]))
        if rest := entries[limit:]:
            parts.append(fold(f"and {len(rest)} more {block.noun}", tag("ul.entries", *rest)))
    return join(parts)


def _escape(text: str) -> str:
    return html.escape(escape_control_chars(text))


def _print_table(header: Sequence[str], rows: Iterable[Sequence[Part]]) -> Html:
    head = tag("tr", *(tag("th", heading, scope="col") for heading in header))
    body = []
    for row in rows:
        first, *cells = (c if isinstance(c, str) else _print_text(build_paragraph(c)) for c in row)
        body.append(tag("tr", tag("th", first, scope="row"), *(tag("td", cell) for cell in cells)))
    # On a phone the table scrolls, which the keyboard must be able to do too.
    return tag("div.scroll", tag("table", tag("thead", head), tag("tbody", *body)), tabindex="0")


def _print_paragraph(paragraph: Paragraph) -> Html:
    is_item = paragraph.segments[0] == _BULLET
    selector = f"p.indent-{paragraph.indent}{'.item' * is_item}"
    return tag(selector, _print_text(paragraph, skip=int(is_item)))


def _print_text(paragraph: Paragraph, skip: int = 0) -> Html:
    parts = []
    for text, style in paragraph.segments[skip:]:
        pieces = split_at_commands(text, paragraph.commands)
        content = join(tag("code", p.text) if isinstance(p, Command) else p for p in pieces)
        parts.append(tag(f"b.{style}", content) if style else content)
    return join(parts)

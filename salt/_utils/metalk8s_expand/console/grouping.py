"""Group messages that differ only in the node they are about."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from typing import Any, TypeVar

from metalk8s_expand.console.names import format_names
from metalk8s_expand.console.text import (
    SHORT,
    WARNING,
    Block,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)

Item = TypeVar("Item")


# Up to this many nodes have a row or a line each.
MAX_UNGROUPED = 16
LONG = 200
# A sentence about a node begins with its name.
_ABOUT = re.compile(r"([Nn]ode )?([a-z0-9](?:[a-z0-9.-]*[a-z0-9])?)(: | (?=is |was |lacks |has ))")
# What differs between two nodes for the same cause: numbers, addresses, identities.
_VARIABLE = re.compile(r"(?<![a-f])[a-f]*[0-9][0-9a-f]*")
_NAME = "\0"


def format_group_label(names: Collection[str], longest: int, noun: str = " nodes") -> str:
    """Return the names as one text, with their number if there are several."""
    number = f" ({len(names)}{noun})" if len(names) > 1 else ""
    return format_names(list(names), longest) + number


def group_rows(
    items: Collection[Item], about: Callable[[Item], tuple[str, Hashable]]
) -> list[tuple[str, list[Item]]]:
    """Return the items of each row of a table, behind the names of their nodes.

    ``about`` returns the name of an item's node, and what is equal for the nodes of one row. Up to
    ``ONE_BY_ONE`` items have a row each.
    """
    few = len(items) <= MAX_UNGROUPED
    rows = _together(items, about, lambda name, values: name if few else values)
    return [(format_group_label(names, SHORT, ""), equal) for names, _, equal in rows]


def group_by_cause(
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
        causes.append((format_group_label(dict.fromkeys(names), longest) + example, similar))
    return causes


def group_messages(texts: Iterable[str], known: Collection[str] = ()) -> list[str]:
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
    for names, similar in group_by_cause(dict.fromkeys(texts), about):
        first, others = similar[0], len(similar) - 1
        name, text = about(first)
        if names != name:
            shown.append(f"{names}: {text}")
        else:
            shown.append(f"{first} (and {others} more like it)" if others else first)
    return shown


def build_message_block(text: str, noun: str, known: Collection[str] = ()) -> Block:
    """Return the block of a title and of sentences, one behind each dash; each cause once."""
    title, *others = text.split("\n")
    items = group_messages([line.removeprefix("- ") for line in others], known)
    return build_list_block(build_paragraph(title), items, noun)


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


def render_warnings(
    warnings: Iterable[str], title: Segment = WARNING, known: Collection[str] = ()
) -> list[Block]:
    """Return each warning behind the title; those of one cause once.

    A warning begins with the word node and a name, or with one of the ``known`` names.
    """
    shown = enumerate(group_messages(warnings, known))
    return [build_text_block(title, warning, joined=index > 0) for index, warning in shown]

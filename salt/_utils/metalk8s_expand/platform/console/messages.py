"""Render errors and messages, so that a cause which hundreds of nodes share is read once."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.console.text import (
    MAX_CELL_LENGTH,
    WARNING,
    Block,
    Entry,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.errors import ExpandError, InvalidField, format_node_prefix
from metalk8s_expand.platform.messages import (
    Hint,
    Message,
    MessageList,
    Notice,
    load_hint,
    load_notices,
    to_notice,
)

T = TypeVar("T")

# A table with up to this many nodes has one row for each.
MAX_UNGROUPED = 16
# The limit for the names in front of a message, in characters.
MAX_LABEL_LENGTH = 200
# Decimal or hexadecimal. Addresses and IDs vary between nodes that share a cause.
_NUMBER = re.compile(r"(?<![a-f])[a-f]*[0-9][0-9a-f]*")


def format_group_label(names: Collection[str], longest: int, noun: str = " nodes") -> str:
    """Return a label such as ``w-[1-20] (20 nodes)``."""
    label = format_names(list(names), longest)
    return f"{label} ({len(names)}{noun})" if len(names) > 1 else label


def group_rows(
    entries: Collection[T], describe: Callable[[T], tuple[str, Hashable]]
) -> list[tuple[str, list[T]]]:
    """Label the rows of a table. ``describe`` gives an entry's node, and what a row must share."""
    rows: dict[Hashable, list[T]] = {}
    for entry in entries:
        name, key = describe(entry)
        rows.setdefault(key if len(entries) > MAX_UNGROUPED else name, []).append(entry)
    return [
        (format_group_label([describe(entry)[0] for entry in row], MAX_CELL_LENGTH, ""), row)
        for row in rows.values()
    ]


def group_by_cause(
    entries: Iterable[T], describe: Callable[[T], tuple[str, str]], longest: int = MAX_LABEL_LENGTH
) -> list[tuple[str, list[T]]]:
    """Label groups of similar entries. ``describe`` gives an entry's node and message.

    Callers print only the first message of a group, so the label says if the others differ.
    """
    groups: dict[Hashable, list[tuple[str, str, T]]] = {}
    for entry in entries:
        name, message = describe(entry)
        groups.setdefault(_find_cause(name, message), []).append((name, message, entry))
    labeled = []
    for group in groups.values():
        names, messages, members = zip(*group, strict=True)
        label = format_group_label(dict.fromkeys(names), longest)
        if len(set(names)) > 1 and len(set(messages)) > 1:
            label += f", such as {names[0]}"
        labeled.append((label, list(members)))
    return labeled


def _find_cause(name: str, message: str) -> Hashable:
    """Return what is left of a message without its node's name and its numbers."""
    if name:
        message = re.sub(rf"(?<![a-z0-9-]){re.escape(name)}(?![a-z0-9-])", "\0", message)
    return bool(name), _NUMBER.sub("#", message)


def group_messages(messages: Iterable[Message], known: Collection[str] = ()) -> list[Hint]:
    """Merge similar messages into lines such as ``w-1, w-2 (2 nodes): timed out``.

    A prefix that is a bare name, as in ``w-1: timed out``, counts as a node only if it is known.
    """

    def describe(problem: Notice) -> tuple[str, str]:
        is_bare = problem.prefix.rstrip(": ") == problem.node
        if problem.node and problem.prefix and (problem.node in known or not is_bare):
            return problem.node, problem.message.text
        return "", problem.text

    unique = {problem.text: problem for problem in map(to_notice, messages)}
    lines = []
    for label, (first, *others) in group_by_cause(unique.values(), describe):
        if label == describe(first)[0]:
            lines.append(Hint(first, f" (and {len(others)} more like it)" if others else ""))
        else:
            lines.append(Hint(f"{label}: ", first.message))
    return lines


def build_message_block(listing: MessageList, noun: str, known: Collection[str] = ()) -> Block:
    lines = group_messages(listing.messages, known)
    return build_list_block(build_paragraph(listing.title), lines, noun)


def render_warnings(
    warnings: Iterable[Notice], title: Segment = WARNING, known: Collection[str] = ()
) -> list[Block]:
    lines = group_messages(warnings, known)
    return [build_text_block(title, line, joined=index > 0) for index, line in enumerate(lines)]


class LoadedError(NamedTuple):
    """The fields of an ``ExpandError``. Their texts were sanitized before they were stored."""

    headline: Hint
    node: str | None
    problems: list[Notice]
    hint: Hint
    job: str | None
    log: Hint
    retcode: int | None
    code: str | None


def load_error(data: Mapping[str, Any]) -> LoadedError:
    commands = data.get("commands")
    problems = list(map(_load_problem_text, data.get("problems") or ()))
    return LoadedError(
        headline=load_hint(data.get("message") or data.get("text"), commands),
        node=data.get("node"),
        problems=load_notices(problems, data.get("problem_details")),
        hint=load_hint(data.get("hint"), commands),
        job=data.get("job"),
        log=load_hint(data.get("log"), commands),
        retcode=data.get("retcode"),
        code=data.get("code"),
    )


def _load_problem_text(data: object) -> str:
    if isinstance(data, Mapping):
        remedy = data.get("remedy") or ""
        return InvalidField(data["path"], data.get("value"), data["message"], remedy).text
    return str(data)


def render_error(
    error: ExpandError | LoadedError, title: str = "Error", lists_problems: bool = True
) -> list[Block]:
    prefix = format_node_prefix(error.node)
    blocks = [build_text_block(Segment(f"{title}: ", "bad"), prefix, error.headline)]
    if error.problems and lists_problems:
        problems = build_list_block(None, group_messages(error.problems), "problems")
        blocks.append(replace(problems, joined=True))
    if next_steps := render_next_steps(error):
        blocks.append(Block(entries=(next_steps,), joined=True))
    return blocks


def render_next_steps(error: ExpandError | LoadedError, indent: int = 2) -> Entry:
    lines = {"do next:": error.hint, "job:": error.job, "log:": error.log}
    return tuple(
        build_paragraph(Segment(label, "title"), " ", text, indent=indent)
        for label, text in lines.items()
        if text
    )

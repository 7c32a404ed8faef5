"""Render errors and messages.

When hundreds of nodes fail for the same reason, the operator reads it once.
"""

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
    Paragraph,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import (
    Hint,
    Message,
    MessageList,
    Problem,
    load_hint,
    load_problems,
    to_problem,
)

T = TypeVar("T")

# Tables with up to this many nodes have one row per node.
MAX_UNGROUPED = 16
# The default limit for the list of node names in front of a message, in characters.
MAX_LABEL_LENGTH = 200

# Decimal and hexadecimal numbers. Addresses and IDs vary between nodes that share a cause.
_NUMBER = re.compile(r"(?<![a-f])[a-f]*[0-9][0-9a-f]*")
_NAME_PLACEHOLDER = "\0"


def format_group_label(names: Collection[str], longest: int, noun: str = " nodes") -> str:
    """Return a label such as ``w-[1-20] (20 nodes)``, cut to about ``longest`` characters."""
    label = format_names(list(names), longest)
    if len(names) > 1:
        label += f" ({len(names)}{noun})"
    return label


def group_rows(
    entries: Collection[T], describe: Callable[[T], tuple[str, Hashable]]
) -> list[tuple[str, list[T]]]:
    """Return the label and the entries of each row of a table, such as ``w-[1-20] (20)``.

    ``describe`` returns an entry's node name and a key. In a long table, equal keys share a row.
    """
    one_row_per_node = len(entries) <= MAX_UNGROUPED
    names: dict[Hashable, list[str]] = {}
    rows: dict[Hashable, list[T]] = {}
    for entry in entries:
        name, key = describe(entry)
        if one_row_per_node:
            key = name
        names.setdefault(key, []).append(name)
        rows.setdefault(key, []).append(entry)
    return [(format_group_label(names[key], MAX_CELL_LENGTH, ""), row) for key, row in rows.items()]


def group_by_cause(
    entries: Iterable[T], describe: Callable[[T], tuple[str, str]], longest: int = MAX_LABEL_LENGTH
) -> list[tuple[str, list[T]]]:
    """Group entries whose messages differ only in node names and numbers.

    ``describe`` returns an entry's node name and message. The result has a (label, entries) pair
    for each group, where the label names the nodes: ``w-[1-20] (20 nodes)``. Callers print only the
    first message of a group, so if the messages are not identical, the label ends with "such as
    w-1".
    """
    groups: dict[str, list[tuple[str, str, T]]] = {}
    for entry in entries:
        name, message = describe(entry)
        groups.setdefault(_normalize_message(name, message), []).append((name, message, entry))

    labeled_groups = []
    for group in groups.values():
        names, messages, similar_entries = zip(*group, strict=True)
        unique_names = list(dict.fromkeys(names))
        label = format_group_label(unique_names, longest)
        if len(unique_names) > 1 and len(set(messages)) > 1:
            label += f", such as {unique_names[0]}"
        labeled_groups.append((label, list(similar_entries)))
    return labeled_groups


def group_messages(messages: Iterable[Message], known: Collection[str] = ()) -> list[Hint]:
    """Merge messages that differ only in node names and numbers into one line each.

    For example, ``node w-1: timed out`` and ``node w-2: timed out`` become ``w-1, w-2 (2 nodes):
    timed out``. A message that resembles no other is returned unchanged.

    A message that starts with the bare name (``w-1: timed out``) is merged with those of other
    nodes only if that name is in ``known``.
    """

    def describe(problem: Problem) -> tuple[str, str]:
        return _get_node_and_cause(problem, known)

    unique: dict[str, Problem] = {}
    for message in map(to_problem, messages):
        unique.setdefault(message.text, message)
    lines = []
    for label, similar_messages in group_by_cause(unique.values(), describe):
        first = similar_messages[0]
        name, _ = describe(first)
        if label != name:
            lines.append(Hint(f"{label}: ", first.message))
        elif len(similar_messages) > 1:
            lines.append(Hint(first, f" (and {len(similar_messages) - 1} more like it)"))
        else:
            lines.append(Hint(first))
    return lines


def build_message_block(listing: MessageList, noun: str, known: Collection[str] = ()) -> Block:
    """Render a list below its title. For ``known``, see ``group_messages``."""
    lines = group_messages(listing.messages, known)
    return build_list_block(build_paragraph(listing.title), lines, noun)


def render_warnings(
    warnings: Iterable[Problem], title: Segment = WARNING, known: Collection[str] = ()
) -> list[Block]:
    """Render one paragraph for each warning. For ``known``, see ``group_messages``."""
    grouped = group_messages(warnings, known)
    return [build_text_block(title, each, joined=index > 0) for index, each in enumerate(grouped)]


def _get_node_and_cause(problem: Problem, known: Collection[str]) -> tuple[str, str]:
    """Split ``node w-1: timed out`` into "w-1" and "timed out". The node may be empty."""
    if not problem.node or not problem.prefix:
        return "", str(problem)
    has_name_only = problem.prefix in (f"{problem.node}: ", f"{problem.node} ")
    if has_name_only and problem.node not in known:
        return "", str(problem)
    return problem.node, problem.message.text


def _normalize_message(name: str, message: str) -> str:
    """Replace the node name and all numbers in a message with placeholders."""
    if not name:
        return _NUMBER.sub("#", message)
    whole_name = rf"(?<![a-z0-9-]){re.escape(name)}(?![a-z0-9-])"
    message = re.sub(whole_name, _NAME_PLACEHOLDER, message)
    return "node " + _NUMBER.sub("#", message)


class LoadedError(NamedTuple):
    """The fields of an ``ExpandError``. Their texts were sanitized before they were stored."""

    headline: Hint
    node: str | None
    problems: list[Problem]
    hint: Hint
    job: str | None
    log: Hint
    retcode: int | None
    code: str | None


def load_error(data: Mapping[str, Any]) -> LoadedError:
    commands = data.get("commands")
    return LoadedError(
        load_hint(data.get("message") or data.get("text"), commands),
        data.get("node"),
        _load_problems(data),
        load_hint(data.get("hint"), commands),
        data.get("job"),
        load_hint(data.get("log"), commands),
        data.get("retcode"),
        data.get("code"),
    )


def _load_problems(data: Mapping[str, Any]) -> list[Problem]:
    """Load the problems of an error, each of which is a string or an invalid field."""
    lines = []
    for each in data.get("problems") or ():
        if isinstance(each, Mapping):
            hint = f"; {each['remedy']}" if each.get("remedy") else ""
            lines.append(f"{each['path']}: {each['message']} (found {each.get('value')!r}){hint}")
        else:
            lines.append(str(each))
    return load_problems(lines, data.get("problem_details"))


def render_error(
    error: ExpandError | LoadedError, title: str = "Error", lists_problems: bool = True
) -> list[Block]:
    node = f"node {error.node}: " if error.node else ""
    blocks = [build_text_block(Segment(f"{title}: ", "bad"), node, error.headline)]
    if error.problems and lists_problems:
        problems = build_list_block(None, group_messages(error.problems), "problems")
        blocks.append(replace(problems, joined=True))
    if next_steps := render_next_steps(error):
        blocks.append(Block(entries=(next_steps,), joined=True))
    return blocks


def render_next_steps(error: ExpandError | LoadedError, indent: int = 2) -> tuple[Paragraph, ...]:
    lines = (("do next:", error.hint), ("job:", error.job), ("log:", error.log))
    return tuple(
        build_paragraph(Segment(label, "title"), " ", text, indent=indent)
        for label, text in lines
        if text
    )

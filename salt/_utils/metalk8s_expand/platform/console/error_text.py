"""Render errors for the terminal.

The functions take an error in its JSON form (``errors.ErrorData``). They accept any mapping,
because errors in the reports of earlier releases lack some of the keys.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.platform.console.grouping import group_messages
from metalk8s_expand.platform.console.text import (
    Block,
    Paragraph,
    Segment,
    build_list_block,
    build_paragraph,
)
from metalk8s_expand.platform.errors import InvalidFieldData
from metalk8s_expand.platform.hints import Hint, load_hint
from metalk8s_expand.platform.problems import Problem, load_problems


def render_error(error: Mapping[str, Any], title: str = "Error") -> list[Block]:
    """Render an error for the terminal: its message, its list of problems, and what to do next.

    ``error`` is an ExpandError in its JSON form. Problems that differ only in node names and
    numbers are merged into one line.
    """
    node_prefix = f"node {error['node']}: " if error.get("node") else ""
    message = load_hint(get_error_message(error), error.get("commands"))
    headline = build_paragraph(Segment(f"{title}: ", "bad"), node_prefix, message)
    blocks = [Block(headline)]

    problems = list_problems(error)
    if problems:
        problem_list = build_list_block(None, group_messages(problems), "problems")
        blocks.append(replace(problem_list, joined=True))

    next_steps = render_next_steps(error)
    if next_steps:
        blocks.append(Block(entries=(next_steps,), joined=True))
    return blocks


def get_error_message(error: Mapping[str, Any]) -> str:
    """Return the ``message`` of an error in JSON form, or its ``text`` if that is missing.

    Reports that an earlier release stored have only ``text``.
    """
    return str(error.get("message") or error.get("text"))


def get_hint(error: Mapping[str, Any], key: str = "hint") -> Hint:
    """Return a text of an error in JSON form, such as ``hint`` or ``log``, with its commands."""
    return load_hint(str(error.get(key) or ""), error.get("commands"))


def list_problems(error: Mapping[str, Any]) -> list[Problem]:
    """Return the individual problems that an error in JSON form lists, as ``Problem`` objects.

    Each is one line of text, with its code and node from ``problem_details`` if the error has that.
    """
    lines = format_problems(error.get("problems") or ())
    return load_problems(lines, error.get("problem_details"))


def format_problems(problems: Sequence[InvalidFieldData | str]) -> list[str]:
    """Format each entry of an error's ``problems`` as one line.

    A string is kept as it is. An invalid field becomes ``PATH: MESSAGE (found VALUE); HINT``.
    """
    return [
        _format_invalid_field(problem) if isinstance(problem, Mapping) else str(problem)
        for problem in problems
    ]


def _format_invalid_field(field: InvalidFieldData) -> str:
    hint = f"; {field['remedy']}" if field.get("remedy") else ""
    return f"{field['path']}: {field['message']} (found {field.get('value')!r}){hint}"


def render_next_steps(error: Mapping[str, Any], indent: int = 2) -> tuple[Paragraph, ...]:
    """Render one line each for an error's hint, Salt job and log location, if it has them."""
    lines = []
    for label, key in (("do next:", "hint"), ("job:", "job"), ("log:", "log")):
        if error.get(key):
            lines.append(
                build_paragraph(Segment(label, "title"), " ", get_hint(error, key), indent=indent)
            )
    return tuple(lines)

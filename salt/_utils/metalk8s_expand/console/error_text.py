"""Render errors for the terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.console.grouping import group_messages
from metalk8s_expand.console.text import (
    Block,
    Paragraph,
    Segment,
    build_list_block,
    build_paragraph,
)

Object = Mapping[str, Any]


def render_error(error: Object, title: str = "Error") -> list[Block]:
    """Return the document of ``ExpandError.as_dict()``. What several nodes share is there once."""
    node = f"node {error['node']}: " if error.get("node") else ""
    blocks = [Block(build_paragraph(Segment(f"{title}: ", "bad"), node, get_error_message(error)))]
    problems = format_problems(error.get("problems") or ())
    if problems:
        blocks.append(
            replace(build_list_block(None, group_messages(problems), "problems"), joined=True)
        )
    if last := render_next_steps(error):
        blocks.append(Block(entries=(last,), joined=True))
    return blocks


def get_error_message(error: Object) -> str:
    """Return the message of an error. That of an older run may be its whole text."""
    return str(error.get("message") or error.get("text"))


def format_problems(problems: Sequence[Any]) -> list[str]:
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


def render_next_steps(error: Object, indent: int = 2) -> tuple[Paragraph, ...]:
    """Return the lines of the next command, the job and the log."""
    return tuple(
        build_paragraph(Segment(f"{title}:", "title"), f" {error[key]}", indent=indent)
        for title, key in (("do next", "hint"), ("job", "job"), ("log", "log"))
        if error.get(key)
    )

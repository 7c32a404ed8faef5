"""Render an error: one that was raised, or one that is loaded from a report or a plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from metalk8s_expand.platform.console.grouping import group_messages
from metalk8s_expand.platform.console.text import (
    Block,
    Paragraph,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.hints import Hint, load_hint
from metalk8s_expand.platform.problems import Problem, load_problems


class LoadedError(NamedTuple):
    """The fields of an ``ExpandError``. Their texts were sanitized before they were stored."""

    headline: Hint
    node: str | None
    problems: list[Problem]
    hint: Hint
    job: str | None
    log: Hint
    retcode: int | None


def load_error(data: Mapping[str, Any]) -> LoadedError:
    commands = data.get("commands")
    return LoadedError(
        load_hint(data.get("message") or data.get("text"), commands),
        data.get("node"),
        list_problems(data),
        load_hint(data.get("hint"), commands),
        data.get("job"),
        load_hint(data.get("log"), commands),
        data.get("retcode"),
    )


def list_problems(data: Mapping[str, Any]) -> list[Problem]:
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
    error: ExpandError | LoadedError | Mapping[str, Any], title: str = "Error"
) -> list[Block]:
    if isinstance(error, Mapping):
        error = load_error(error)
    node = f"node {error.node}: " if error.node else ""
    blocks = [build_text_block(Segment(f"{title}: ", "bad"), node, error.headline)]
    if error.problems:
        problems = build_list_block(None, group_messages(error.problems), "problems")
        blocks.append(replace(problems, joined=True))
    if next_steps := render_next_steps(error):
        blocks.append(Block(entries=(next_steps,), joined=True))
    return blocks


def render_next_steps(
    error: ExpandError | LoadedError | Mapping[str, Any], indent: int = 2
) -> tuple[Paragraph, ...]:
    if isinstance(error, Mapping):
        error = load_error(error)
    lines = (("do next:", error.hint), ("job:", error.job), ("log:", error.log))
    return tuple(
        build_paragraph(Segment(label, "title"), " ", text, indent=indent)
        for label, text in lines
        if text
    )

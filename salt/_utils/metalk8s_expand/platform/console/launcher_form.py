"""Show commands in the form of the ``metalk8s-expand`` launcher, if it started this process.

Its operator is on the bootstrap host, which has none of the master's Salt programs. Only the output
is adapted. A run's events, reports and saved plans keep the ``salt-run`` form, because anyone may
read them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from metalk8s_expand.platform.console.text import Block, Document, Paragraph, Part, Segment
from metalk8s_expand.platform.hints import (
    RUNNER_PREFIX,
    Command,
    Hint,
    serialize_commands,
    split_at_commands,
)

LAUNCHER_VARIABLE = "METALK8S_EXPAND_LAUNCHER"
LAUNCHER_PREFIX = "metalk8s-expand "
# The keys of a ``LogPart`` that hold the node's own output.
_LOG_KEYS = ("lines", "state")
_HELP_COMMAND = re.compile(r"salt-run -d metalk8s_expand\.(\w+)")
# Where a command calls one of the Salt programs that the launcher can run.
_SALT_PROGRAM = re.compile(r"(^| && )(?=salt(-key|-run|-ssh)? )")


def adapt_text(text: str, commands: Iterable[str] = ()) -> str:
    """Adapt the runner's commands in a text, and the other Salt commands among ``commands``."""
    if not _is_launched() or "salt" not in text:
        return text
    parts = split_at_commands(text, map(Command, commands))
    return "".join(map(_adapt_part, parts))


def adapt_document(document: Document) -> Document:
    """Adapt a document. This must precede the layout, because it changes the length of lines."""
    return list(map(_adapt_block, document)) if _is_launched() else document


def adapt_result(result: Any) -> Any:
    """Adapt every string in a runner function's result, except for the logs of a node."""
    if not _is_launched():
        return result
    # The runner's commands need no list, and there may be one for each node.
    commands = {
        command
        for command in _find_commands(result)
        if _SALT_PROGRAM.search(command.replace(RUNNER_PREFIX, LAUNCHER_PREFIX))
    }

    def adapt(value: Any) -> Any:
        if isinstance(value, str):
            return adapt_text(value, commands)
        if isinstance(value, Mapping):
            is_log = "part" in value
            return {
                key: item if is_log and key in _LOG_KEYS else adapt(item)
                for key, item in value.items()
            }
        if isinstance(value, (list, tuple)):
            return list(map(adapt, value))
        return value

    return adapt(result)


def _is_launched() -> bool:
    return bool(os.environ.get(LAUNCHER_VARIABLE))


def _adapt_part(part: str | Command) -> str:
    text = str(part).replace(RUNNER_PREFIX, LAUNCHER_PREFIX)
    if isinstance(part, Command):
        text = _HELP_COMMAND.sub(rf"{LAUNCHER_PREFIX}\1 --help", text)
        text = _SALT_PROGRAM.sub(rf"\1{LAUNCHER_PREFIX}", text)
    return text


def _find_commands(value: Any, key: object = None) -> Iterator[str]:
    """Yield the strings under the keys ``command`` and ``commands``, at any depth."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _find_commands(item, name)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _find_commands(item, key)
    elif isinstance(value, str) and key in ("command", "commands"):
        yield value


def _adapt_block(block: Block) -> Block:
    return replace(
        block,
        title=block.title and _adapt_paragraph(block.title),
        rows=tuple(tuple(map(_adapt_cell, row)) for row in block.rows),
        entries=tuple(tuple(map(_adapt_paragraph, entry)) for entry in block.entries),
    )


def _adapt_paragraph(paragraph: Paragraph) -> Paragraph:
    commands = serialize_commands(*paragraph.commands)
    segments = [Segment(adapt_text(text, commands), style) for text, style in paragraph.segments]
    adapted = [Command(_adapt_part(command)) for command in paragraph.commands]
    return replace(paragraph, segments=tuple(segments), commands=tuple(adapted))


def _adapt_cell(cell: Part) -> Part:
    if isinstance(cell, Segment):
        return Segment(adapt_text(cell.text), cell.style)
    return Hint(cell).transform(lambda text: adapt_text(text, serialize_commands(cell)))

"""Control what ``salt-run`` prints.

The launcher's operator is on the bootstrap host, which has none of the master's Salt programs, so
commands are adapted to the launcher's form. Events, reports and saved plans keep the ``salt-run``
form, because anyone may read them.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from metalk8s_expand.platform.console.terminal import get_width
from metalk8s_expand.platform.console.text import (
    Document,
    Paragraph,
    Part,
    Segment,
    lay_out,
    locate_styles,
    render_text,
    strip_styles,
)
from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    serialize_commands,
    split_at_commands,
)
from metalk8s_expand.platform.salt.in_process.master import has_outputter, run_outputter

OUTPUTTER = "metalk8s_expand"
# Salt's default outputter indents a value by this many columns.
DEFAULT_OUTPUTTER_INDENT = 4
LAUNCHER_VARIABLE = "METALK8S_EXPAND_LAUNCHER"
LAUNCHER_PREFIX = "metalk8s-expand "
_HELP_COMMAND = re.compile(r"salt-run -d metalk8s_expand\.(\w+)")
_SALT_PROGRAM = re.compile(r"(^| && )(?=salt(-key|-run|-ssh)? )")
# The keys of a ``LogPart`` that hold the node's own output.
_LOG_KEYS = ("lines", "state")
# The start of each warning, by logger. Salt 3008 leaves these objects open, and warns about them
# at the end of every ``salt-run``: https://github.com/saltstack/salt/issues/70174.
RESOURCE_WARNINGS = {
    "salt.runner": "unclosed Runner ",
    "salt.minion": "unclosed MasterMinion ",
    "salt.utils.asynchronous": (
        "unclosed SyncWrapper for cls=<class 'salt.transport.tcp._TCPPubServerPublisher'>"
    ),
}


def uses_default_outputter(opts: Mapping[str, Any]) -> bool:
    return opts.get("output") in (None, "", OUTPUTTER)


def build_printable_result(
    opts: Mapping[str, Any], key: str, content: Document | str
) -> dict[str, Any]:
    """Return the keys that make ``salt-run`` print ``content``. A string is not wrapped."""
    # An upgrade may have synced the runner and the library, but not yet the outputter.
    selection = {"outputter": OUTPUTTER} if has_outputter(opts, OUTPUTTER) else {}
    if isinstance(content, str):
        return {key: content, **selection}
    if not selection:
        return {key: render_text(adapt_document(content), get_width() - DEFAULT_OUTPUTTER_INDENT)}
    lines = lay_out(adapt_document(content), get_width())
    return {key: strip_styles(lines), "styles": locate_styles(lines), **selection}


def render_with_colors(opts: Mapping[str, Any], content: Document, width: int) -> str:
    """Render text to print during a run, colored as its result would be."""
    lines = lay_out(adapt_document(content), width)
    data = {"text": strip_styles(lines), "styles": locate_styles(lines)}
    # Salt sets ``color`` only after the runner has returned, and looks only at standard output.
    colored = run_outputter({**opts, "color": not opts.get("no_color")}, OUTPUTTER, data)
    return colored or strip_styles(lines)


def hide_resource_warnings() -> None:
    for name in RESOURCE_WARNINGS:
        logging.getLogger(name).addFilter(_reject_resource_warning)


def _reject_resource_warning(record: logging.LogRecord) -> bool:
    return not str(record.msg).startswith(RESOURCE_WARNINGS[record.name])


def adapt_text(text: str, commands: Iterable[str] = ()) -> str:
    """Prose names Salt's programs too, so those are adapted only in the listed ``commands``."""
    if not _is_launched() or "salt" not in text:
        return text
    return "".join(map(_adapt_part, split_at_commands(text, map(Command, commands))))


def adapt_document(document: Document) -> Document:
    """This must precede the layout, because it changes the length of lines."""
    if not _is_launched():
        return document
    return [
        replace(
            block,
            title=block.title and _adapt_paragraph(block.title),
            rows=tuple(tuple(map(_adapt_cell, row)) for row in block.rows),
            entries=tuple(tuple(map(_adapt_paragraph, entry)) for entry in block.entries),
        )
        for block in document
    ]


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
    return _adapt_value(result, commands)


def _is_launched() -> bool:
    return bool(os.environ.get(LAUNCHER_VARIABLE))


def _adapt_part(part: str | Command) -> str:
    text = str(part).replace(RUNNER_PREFIX, LAUNCHER_PREFIX)
    if isinstance(part, str):
        return text
    text = _HELP_COMMAND.sub(rf"{LAUNCHER_PREFIX}\1 --help", text)
    return _SALT_PROGRAM.sub(rf"\1{LAUNCHER_PREFIX}", text)


def _adapt_paragraph(paragraph: Paragraph) -> Paragraph:
    commands = serialize_commands(*paragraph.commands)
    segments = [Segment(adapt_text(text, commands), style) for text, style in paragraph.segments]
    adapted = [Command(_adapt_part(command)) for command in paragraph.commands]
    return Paragraph(tuple(segments), paragraph.indent, tuple(adapted))


def _adapt_cell(cell: Part) -> Part:
    if isinstance(cell, Segment):
        return Segment(adapt_text(cell.text), cell.style)
    return Hint(cell).transform(lambda text: adapt_text(text, serialize_commands(cell)))


def _adapt_value(value: Any, commands: Collection[str]) -> Any:
    if isinstance(value, Mapping):
        logs = _LOG_KEYS if "part" in value else ()
        return {
            key: item if key in logs else _adapt_value(item, commands)
            for key, item in value.items()
        }
    if isinstance(value, (list, tuple)):
        return [_adapt_value(item, commands) for item in value]
    return adapt_text(value, commands) if isinstance(value, str) else value


def _find_commands(value: Any, key: object = None) -> Iterator[str]:
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _find_commands(item, name)
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from _find_commands(item, key)
    elif isinstance(value, str) and key in ("command", "commands"):
        yield value

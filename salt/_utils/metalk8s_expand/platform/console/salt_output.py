"""Control what ``salt-run`` prints.

Under the launcher, whose host has no Salt programs, only this output shows commands in its form.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.platform.console.terminal import get_width
from metalk8s_expand.platform.console.text import (
    Block,
    Document,
    Paragraph,
    Part,
    Segment,
    lay_out,
    locate_styles,
    strip_styles,
)
from metalk8s_expand.platform.messages import (
    RUNNER_PREFIX,
    Command,
    Hint,
    serialize_commands,
    split_at_commands,
)
from metalk8s_expand.platform.salt_calls.master import has_outputter, run_outputter

LAUNCHER_VARIABLE = "METALK8S_EXPAND_LAUNCHER"
LAUNCHER_PREFIX = "metalk8s-expand "
# The keys of a ``LogPart`` that hold the node's own output.
_LOG_KEYS = ("lines", "state")
_HELP_COMMAND = re.compile(r"salt-run -d metalk8s_expand\.(\w+)")
# Where a command calls one of the Salt programs that the launcher can run.
_SALT_PROGRAM = re.compile(r"(^| && )(?=salt(-key|-run|-ssh)? )")

# The start of each warning to hide, by logger. Salt 3008 leaves these objects open and warns about
# them at the end of every ``salt-run``: https://github.com/saltstack/salt/issues/70174. Only
# ``SaltRun.run`` could close them. The last entry is about the event bus connection of
# ``salt-run``, and appears when the master is down.
RESOURCE_WARNINGS = {
    "salt.runner": "unclosed Runner ",
    "salt.minion": "unclosed MasterMinion ",
    "salt.utils.asynchronous": (
        "unclosed SyncWrapper for cls=<class 'salt.transport.tcp._TCPPubServerPublisher'>"
    ),
}

OUTPUTTER = "metalk8s_expand"
# Salt's default outputter indents a value by this many columns below its key.
DEFAULT_OUTPUTTER_INDENT = 4


# Show commands in the form of the ``metalk8s-expand`` launcher, if it started this process.
#
# Its operator is on the bootstrap host, which has none of the master's Salt programs. Only the
# output is adapted. A run's events, reports and saved plans keep the ``salt-run`` form, because
# anyone may read them.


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


def hide_resource_warnings() -> None:
    """Suppress the warnings about objects that ``salt-run`` itself fails to close."""
    for logger_name in RESOURCE_WARNINGS:
        # Adding the same filter twice has no effect.
        logging.getLogger(logger_name).addFilter(_reject_resource_warning)


def _reject_resource_warning(record: logging.LogRecord) -> bool:
    prefix = RESOURCE_WARNINGS.get(record.name)
    return prefix is None or not str(record.msg).startswith(prefix)


def uses_default_outputter(opts: Mapping[str, Any]) -> bool:
    """Return False if ``--out`` selects another format, such as JSON."""
    return opts.get("output") in (None, "", OUTPUTTER)


def build_printable_result(
    opts: Mapping[str, Any], key: str, content: Sequence[Block] | str
) -> dict[str, Any]:
    """Return the keys to add to a runner's result so that ``salt-run`` prints ``content``.

    The plain text is stored under ``key``. If this extension's Salt outputter module is installed,
    the key ``outputter`` selects it, and ``styles`` tells it which parts of the text to color; see
    ``locate_styles``. A string is printed as it is, because it may be a log.
    """
    # An upgrade may have synced the runner and the library, but not yet the outputter.
    is_installed = has_outputter(opts, OUTPUTTER)
    selection = {"outputter": OUTPUTTER} if is_installed else {}
    if isinstance(content, str):
        return {key: content, **selection}
    width = get_width() - (0 if is_installed else DEFAULT_OUTPUTTER_INDENT)
    lines = lay_out(adapt_document(content), width)
    styles = {"styles": locate_styles(lines)} if is_installed else {}
    return {key: strip_styles(lines), **styles, **selection}


def render_with_colors(opts: Mapping[str, Any], content: Sequence[Block], width: int) -> str:
    """Render text to print during a run, colored by the outputter as its result would be."""
    lines = lay_out(adapt_document(content), width)
    # Salt sets ``color`` only after the runner has returned, and looks only at standard output.
    colored_opts = {**opts, "color": not opts.get("no_color")}
    text = strip_styles(lines)
    colored = run_outputter(colored_opts, OUTPUTTER, {"text": text, "styles": locate_styles(lines)})
    return text if colored is None else colored

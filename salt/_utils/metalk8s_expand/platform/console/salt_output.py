"""Control what ``salt-run`` prints: its log messages and the outputter of the result."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.platform.console.launcher_form import adapt_document
from metalk8s_expand.platform.console.terminal import get_width
from metalk8s_expand.platform.console.text import Block, lay_out, locate_styles, strip_styles
from metalk8s_expand.platform.salt_calls.master import has_outputter, run_outputter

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

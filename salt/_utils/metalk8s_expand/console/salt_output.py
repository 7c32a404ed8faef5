"""Control what ``salt-run`` prints: its log messages and the outputter of the result."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from metalk8s_expand.console.terminal import get_width, logs_to_terminal
from metalk8s_expand.console.text import Block, lay_out, locate_styles, strip_styles

log = logging.getLogger(__name__)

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

Outputter = Callable[[Mapping[str, object]], object]


def is_salt_run(opts: Mapping[str, Any]) -> bool:
    """Return whether this process is the ``salt-run`` command, rather than a daemon or a job."""
    return opts.get("__cli") == "salt-run"


def hide_resource_warnings() -> None:
    """Suppress the warnings about objects that ``salt-run`` itself fails to close."""
    for logger_name in RESOURCE_WARNINGS:
        # Adding the same filter twice has no effect.
        logging.getLogger(logger_name).addFilter(_reject_resource_warning)


@contextmanager
def hide_logs_from_terminal(opts: Mapping[str, Any]) -> Iterator[None]:
    """Send log messages only to the log file while the ``with`` block runs.

    Use it to log something that ``salt-run`` will also print as the result. It has no effect in a
    master or minion process, which has no terminal.
    """
    handlers = logging.getLogger().handlers if is_salt_run(opts) else ()
    terminal_handlers = [handler for handler in handlers if logs_to_terminal(handler)]
    for handler in terminal_handlers:
        handler.addFilter(_reject_all)
    try:
        yield
    finally:
        for handler in terminal_handlers:
            handler.removeFilter(_reject_all)


def _reject_all(record: logging.LogRecord) -> bool:
    return False


def _reject_resource_warning(record: logging.LogRecord) -> bool:
    prefix = RESOURCE_WARNINGS.get(record.name)
    return prefix is None or not str(record.msg).startswith(prefix)


def uses_default_outputter(opts: Mapping[str, Any]) -> bool:
    """Return whether results should be printed in this extension's human-readable format.

    This is False if ``--out`` selects another format, such as JSON.
    """
    return opts.get("output") in (None, "", OUTPUTTER)


def build_printable_result(
    opts: Mapping[str, Any], key: str, content: Sequence[Block] | str
) -> dict[str, Any]:
    """Return the keys to add to a runner's result so that ``salt-run`` prints ``content``.

    The plain text is stored under ``key``. If this extension's Salt outputter module is installed,
    the key ``outputter`` selects it, and ``styles`` tells it which parts of the text to color; see
    ``locate_styles``.
    """
    # An upgrade may have synced the runner and the library, but not yet the outputter.
    has_outputter = _load_outputter(opts) is not None
    if isinstance(content, str):
        if has_outputter:
            return {key: content, "outputter": OUTPUTTER}
        return {key: content}
    if not has_outputter:
        lines = lay_out(content, get_width() - DEFAULT_OUTPUTTER_INDENT)
        return {key: strip_styles(lines)}
    lines = lay_out(content, get_width())
    return {key: strip_styles(lines), "styles": locate_styles(lines), "outputter": OUTPUTTER}


def render_with_colors(opts: Mapping[str, Any], content: Sequence[Block], width: int) -> str:
    """Render ``content`` as text with ANSI colors, to be printed while a runner is still running.

    The colors come from this extension's Salt outputter, as they do for the runner's final result.
    The text is plain if colors are disabled or the outputter cannot be loaded.
    """
    lines = lay_out(content, width)
    # Salt sets ``color`` only after the runner has returned, and looks only at standard output.
    outputter = _load_outputter({**opts, "color": not opts.get("no_color")})
    if outputter is None:
        return strip_styles(lines)
    return str(outputter({"text": strip_styles(lines), "styles": locate_styles(lines)}))


def _load_outputter(opts: Mapping[str, Any]) -> Outputter | None:
    """Return this extension's outputter, or None if Salt cannot load it."""
    import salt.loader

    try:
        outputter: Outputter = salt.loader.outputters(dict(opts))[OUTPUTTER]
    except KeyError:
        return None
    except Exception as error:  # The loader runs the master's custom modules, which may raise.
        log.debug("cannot load the outputter: %s", error)
        return None
    return outputter

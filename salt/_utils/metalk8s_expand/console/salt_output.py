"""Control what ``salt-run`` prints: its log messages and the outputter of the result."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from metalk8s_expand.console.terminal import get_width, logs_to_terminal
from metalk8s_expand.console.text import Block, lay_out, locate_styles, strip_styles

log = logging.getLogger(__name__)

# Salt 3008 leaves these objects of ``salt-run`` open and then warns about them, at the end of each
# command: https://github.com/saltstack/salt/issues/70174. Only Salt's own ``SaltRun.run`` could
# close them. The last one is its connection to the event bus of a master that does not run.
LEFT_OPEN = {
    "salt.runner": "unclosed Runner ",
    "salt.minion": "unclosed MasterMinion ",
    "salt.utils.asynchronous": (
        "unclosed SyncWrapper for cls=<class 'salt.transport.tcp._TCPPubServerPublisher'>"
    ),
}

OUTPUTTER = "metalk8s_expand"
# Salt's own outputter indents a text by four columns, below the name of its key.
SALTS_INDENT = 4


def is_salt_run(opts: Mapping[str, Any]) -> bool:
    """Return whether this process is ``salt-run``, which prints the result of its function."""
    return opts.get("__cli") == "salt-run"


def hide_resource_warnings() -> None:
    """Drop the warnings about the objects that ``salt-run`` itself leaves open."""
    for name in LEFT_OPEN:
        # A filter that the logger already has is not added again.
        logging.getLogger(name).addFilter(_is_of_others)


@contextmanager
def hide_logs_from_terminal(opts: Mapping[str, Any]) -> Iterator[None]:
    """Keep what this block logs from the terminal of ``salt-run``, which prints it as the result.

    The log file gets the lines, and a master or minion process has no terminal.
    """
    handlers = logging.getLogger().handlers if is_salt_run(opts) else ()
    terminals = [handler for handler in handlers if logs_to_terminal(handler)]
    for handler in terminals:
        handler.addFilter(_nothing)
    try:
        yield
    finally:
        for handler in terminals:
            handler.removeFilter(_nothing)


def _nothing(record: logging.LogRecord) -> bool:
    return False


def _is_of_others(record: logging.LogRecord) -> bool:
    return not str(record.msg).startswith(LEFT_OPEN.get(record.name, "\n"))


def uses_default_outputter(opts: Mapping[str, Any]) -> bool:
    """Return whether the operator leaves the choice of the outputter to this project."""
    return opts.get("output") in (None, "", OUTPUTTER)


def build_printable_result(
    opts: Mapping[str, Any], key: str, content: Sequence[Block] | str
) -> dict[str, Any]:
    """Return the part of a runner's result that prints this content, which has the name ``key``.

    ``styles`` are the places of the text that have a style: line, first and end column, style.
    """
    # An upgrade may have synced the runner and the library before the outputter.
    ours = _outputter(opts) is not None
    if isinstance(content, str):
        return {key: content, **({"outputter": OUTPUTTER} if ours else {})}
    shown = lay_out(content, get_width() - (0 if ours else SALTS_INDENT))
    if not ours:
        return {key: strip_styles(shown)}
    return {key: strip_styles(shown), "styles": locate_styles(shown), "outputter": OUTPUTTER}


def render_with_colors(opts: Mapping[str, Any], content: Sequence[Block], width: int) -> str:
    """Return the text of this content for a terminal, with the colors of the outputter.

    Salt decides on ``color`` by standard output, and after the runner has ended.
    """
    shown = lay_out(content, width)
    outputter = _outputter({**opts, "color": not opts.get("no_color")})
    if outputter is None:
        return strip_styles(shown)
    return str(outputter({"text": strip_styles(shown), "styles": locate_styles(shown)}))


def _outputter(opts: Mapping[str, Any]) -> Callable[[Mapping[str, Any]], object] | None:
    import salt.loader

    try:
        found: Callable[[Mapping[str, Any]], object] = salt.loader.outputters(dict(opts))[OUTPUTTER]
    except KeyError:
        return None
    except Exception as error:  # Salt's loader raises what the files of a master make it raise.
        log.debug("cannot look for the outputter: %s", error)
        return None
    return found

"""The terminal of this process: lines that change, questions, Salt's log, and results as text."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import sys
import termios
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, TextIO

from metalk8s_expand.reports.text import WIDTH, Block, fitted, plain, styles_of

UP, CLEAR_LINE, CLEAR_BELOW = "\x1b[{}A", "\x1b[2K", "\x1b[J"
FALLBACK_SIZE = os.terminal_size((80, 24))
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
log = logging.getLogger(__name__)

OUTPUTTER = "metalk8s_expand"
# Salt's own outputter indents a text by four columns, below the name of its key.
SALTS_INDENT = 4
# Lines of a wider terminal are hard to read.
WIDEST = 120


def can_rewrite(stream: TextIO, environment: Mapping[str, str]) -> bool:
    """Return whether the stream is a terminal that can move its cursor."""
    return _is_terminal(stream) and environment.get("TERM", "") not in ("", "dumb", "unknown")


def has_color(environment: Mapping[str, str]) -> bool:
    """Return whether colors are permitted: NO_COLOR is not set, https://no-color.org."""
    return not environment.get("NO_COLOR")


class TerminalBlock:
    """The lines at the end of a terminal that the next ``draw`` replaces.

    It moves the cursor up and overwrites its own lines. It hides no cursor and uses no alternate
    screen, so a process that is killed leaves the terminal usable.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._drawn: list[str] = []
        self._handlers: list[logging.Handler] = []

    @property
    def size(self) -> os.terminal_size:
        """The columns and lines of the terminal now: the operator may change its size."""
        with suppress(OSError, ValueError, AttributeError):
            size = os.get_terminal_size(self._stream.fileno())
            if size.columns > 0 and size.lines > 0:
                return size
        return FALLBACK_SIZE

    def draw(self, lines: Sequence[str]) -> None:
        """Replace the block by these lines, if they differ."""
        if list(lines) == self._drawn:
            return
        if not self._handlers:
            # The block is erased before a log handler prints a line on the same terminal.
            handlers = logging.getLogger().handlers
            self._handlers = [handler for handler in handlers if _prints(handler, self._stream)]
            for handler in self._handlers:
                handler.addFilter(self._before_log)
        text = self._to_start()
        for line in lines:
            text += f"{CLEAR_LINE}{line}\n"
        self._write(text + CLEAR_BELOW)
        self._drawn = list(lines)

    def erase(self) -> None:
        """Remove the block, so that other text can follow; the next ``draw`` shows it again."""
        if self._drawn:
            self._write(self._to_start() + CLEAR_BELOW)
            self._drawn = []

    def leave(self) -> None:
        """Keep the lines on the terminal as ordinary text."""
        self._drawn = []
        for handler in self._handlers:
            handler.removeFilter(self._before_log)
        self._handlers = []

    def _to_start(self) -> str:
        # A terminal that became smaller has scrolled the first lines away.
        lines = min(len(self._drawn), self.size.lines - 1)
        return "\r" + (UP.format(lines) if lines else "")

    def _write(self, text: str) -> None:
        # The run continues if the terminal is closed.
        with suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()

    def _before_log(self, record: logging.LogRecord) -> bool:
        self.erase()
        return True


class OperatorTerminal:
    """The terminal that an operator reads on standard error, and types at on standard input."""

    @property
    def columns(self) -> int:
        """The width of the terminal in columns."""
        return TerminalBlock(sys.stderr).size.columns

    def missing(self) -> str:
        """Return which of the two streams is no terminal; empty if an operator can answer."""
        for stream, title in ((sys.stdin, "standard input"), (sys.stderr, "standard error")):
            if not _is_terminal(stream):
                return f"{title} is no terminal"
        return ""

    def ask(self, shown: str, question: str) -> str:
        """Print a text and a question, and return the line that the operator then types.

        They go to standard error, so that standard output stays the result of the command. The
        answer is empty after Ctrl-C, at the end of the input, and if the terminal is lost.
        """
        answer = ""
        with _interruptible(), suppress(KeyboardInterrupt, OSError, ValueError):
            print(f"{shown}\n", file=sys.stderr)
            # What was typed before the question is no answer to it.
            with suppress(termios.error):
                termios.tcflush(sys.stdin, termios.TCIFLUSH)
            print(question, end="", file=sys.stderr, flush=True)
            answer = sys.stdin.readline()
        if not answer.endswith("\n"):
            with suppress(OSError, ValueError):
                print(file=sys.stderr, flush=True)
        return answer.strip()


def _is_terminal(stream: TextIO | None) -> bool:
    try:
        return stream is not None and stream.isatty()
    except (AttributeError, ValueError):
        return False


@contextmanager
def _interruptible() -> Iterator[None]:
    """Let Ctrl-C end the question: the handler of ``salt-run`` would exit with code 0."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        # None is a handler that was not set from Python, and Python cannot restore it.
        signal.signal(signal.SIGINT, signal.SIG_DFL if before is None else before)


def is_salt_run(opts: Mapping[str, Any]) -> bool:
    """Return whether this process is ``salt-run``, which prints the result of its function."""
    return opts.get("__cli") == "salt-run"


def hide_salts_open_objects() -> None:
    """Drop the warnings about the objects that ``salt-run`` itself leaves open."""
    for name in LEFT_OPEN:
        # A filter that the logger already has is not added again.
        logging.getLogger(name).addFilter(_is_of_others)


@contextmanager
def without_result(opts: Mapping[str, Any]) -> Iterator[None]:
    """Keep what this block logs from the terminal of ``salt-run``, which prints it as the result.

    The log file gets the lines, and a master or minion process has no terminal.
    """
    handlers = logging.getLogger().handlers if is_salt_run(opts) else ()
    terminals = [handler for handler in handlers if _prints(handler)]
    for handler in terminals:
        handler.addFilter(_nothing)
    try:
        yield
    finally:
        for handler in terminals:
            handler.removeFilter(_nothing)


def _prints(handler: logging.Handler, *others: TextIO) -> bool:
    """Return whether the handler prints on an output of this process or on one of the others."""
    streams = (sys.stderr, sys.stdout, *others)
    return isinstance(handler, logging.StreamHandler) and handler.stream in streams


def _nothing(record: logging.LogRecord) -> bool:
    return False


def _is_of_others(record: logging.LogRecord) -> bool:
    return not str(record.msg).startswith(LEFT_OPEN.get(record.name, "\n"))


def chooses_itself(opts: Mapping[str, Any]) -> bool:
    """Return whether the operator leaves the choice of the outputter to this project."""
    return opts.get("output") in (None, "", OUTPUTTER)


def printed(opts: Mapping[str, Any], key: str, content: Sequence[Block] | str) -> dict[str, Any]:
    """Return the part of a runner's result that prints this content, which has the name ``key``.

    ``styles`` are the places of the text that have a style: line, first and end column, style.
    """
    # An upgrade may have synced the runner and the library before the outputter.
    ours = _outputter(opts) is not None
    if isinstance(content, str):
        return {key: content, **({"outputter": OUTPUTTER} if ours else {})}
    shown = fitted(content, columns() - (0 if ours else SALTS_INDENT))
    if not ours:
        return {key: plain(shown)}
    return {key: plain(shown), "styles": styles_of(shown), "outputter": OUTPUTTER}


def with_colors(opts: Mapping[str, Any], content: Sequence[Block], width: int) -> str:
    """Return the text of this content for a terminal, with the colors of the outputter.

    Salt decides on ``color`` by standard output, and after the runner has ended.
    """
    shown = fitted(content, width)
    outputter = _outputter({**opts, "color": not opts.get("no_color")})
    if outputter is None:
        return plain(shown)
    return str(outputter({"text": plain(shown), "styles": styles_of(shown)}))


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


def columns() -> int:
    """Return the width of the terminal, and 80 columns for a pipe or a file."""
    if not sys.stdout.isatty():
        return WIDTH
    return min(shutil.get_terminal_size((WIDTH, 24)).columns, WIDEST)

"""The operator's terminal: its size, lines that are redrawn, and prompts."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import sys
import termios
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TextIO

from metalk8s_expand.console.text import WIDTH

UP = "\x1b[{}A"
CLEAR_LINE = "\x1b[2K"
CLEAR_BELOW = "\x1b[J"
FALLBACK_SIZE = os.terminal_size((80, 24))
# Lines of a wider terminal are hard to read.
MAX_WIDTH = 120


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
            self._handlers = [
                handler for handler in handlers if logs_to_terminal(handler, self._stream)
            ]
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


def get_width() -> int:
    """Return the width of the terminal, and 80 columns for a pipe or a file."""
    if not sys.stdout.isatty():
        return WIDTH
    return min(shutil.get_terminal_size((WIDTH, 24)).columns, MAX_WIDTH)


def logs_to_terminal(handler: logging.Handler, *others: TextIO) -> bool:
    """Return whether the handler prints on an output of this process or on one of the others."""
    streams = (sys.stderr, sys.stdout, *others)
    return isinstance(handler, logging.StreamHandler) and handler.stream in streams

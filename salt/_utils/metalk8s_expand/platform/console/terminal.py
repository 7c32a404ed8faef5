"""The operator's terminal: its size, lines that are redrawn in place, and prompts."""

from __future__ import annotations

import logging
import os
import select
import shutil
import signal
import sys
import termios
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TextIO

from metalk8s_expand.platform.console.text import DEFAULT_WIDTH
from metalk8s_expand.platform.salt_calls.terminal import logs_to_terminal

# ANSI escape sequences.
CURSOR_UP = "\x1b[{}A"
CLEAR_LINE = "\x1b[2K"
CLEAR_BELOW = "\x1b[J"

FALLBACK_SIZE = os.terminal_size((80, 24))
# Longer lines are hard to read, however wide the terminal is.
MAX_WIDTH = 120
SIGNAL_CHECK_INTERVAL_S = 0.2


def can_rewrite(stream: TextIO, environment: Mapping[str, str]) -> bool:
    """Return whether the stream is a terminal that can move its cursor."""
    return _is_terminal(stream) and environment.get("TERM", "") not in ("", "dumb", "unknown")


def has_color(environment: Mapping[str, str]) -> bool:
    """Return whether colors are allowed; see https://no-color.org."""
    return not environment.get("NO_COLOR")


class RedrawnLines:
    """A block of lines at the bottom of a terminal that each ``draw`` replaces.

    It moves the cursor up and overwrites its own lines. It neither hides the cursor nor switches
    to the alternate screen, so the terminal stays usable if the process is killed.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._current_lines: list[str] = []
        self._log_handlers: list[logging.Handler] = []

    @property
    def size(self) -> os.terminal_size:
        """The current size of the terminal, which the operator may resize at any time."""
        with suppress(OSError, ValueError, AttributeError):
            size = os.get_terminal_size(self._stream.fileno())
            if size.columns > 0 and size.lines > 0:
                return size
        return FALLBACK_SIZE

    def draw(self, lines: Sequence[str]) -> None:
        """Overwrite the lines that were last drawn with ``lines``, unless nothing has changed."""
        if list(lines) == self._current_lines:
            return
        if not self._log_handlers:
            self._watch_log_handlers()
        output = self._format_move_to_start()
        for line in lines:
            output += f"{CLEAR_LINE}{line}\n"
        self._write(output + CLEAR_BELOW)
        self._current_lines = list(lines)

    def erase(self) -> None:
        """Clear the drawn lines so that other text can be printed. ``draw`` restores them."""
        if self._current_lines:
            self._write(self._format_move_to_start() + CLEAR_BELOW)
            self._current_lines = []

    def leave(self) -> None:
        """Leave the drawn lines on the terminal as ordinary text, which is no longer redrawn."""
        self._current_lines = []
        for handler in self._log_handlers:
            handler.removeFilter(self._erase_before_log)
        self._log_handlers = []

    def _watch_log_handlers(self) -> None:
        """Arrange to erase the drawn lines whenever a message is logged to the same terminal."""
        for handler in logging.getLogger().handlers:
            if logs_to_terminal(handler, self._stream):
                handler.addFilter(self._erase_before_log)
                self._log_handlers.append(handler)

    def _erase_before_log(self, record: logging.LogRecord) -> bool:
        self.erase()
        return True

    def _format_move_to_start(self) -> str:
        """Return the escape sequence that moves the cursor back to the first drawn line."""
        # If the terminal has shrunk, the first lines have scrolled out of reach.
        line_count = min(len(self._current_lines), self.size.lines - 1)
        if not line_count:
            return "\r"
        return "\r" + CURSOR_UP.format(line_count)

    def _write(self, text: str) -> None:
        # A closed terminal must not abort the run.
        with suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()


class OperatorTerminal:
    """Prompts the operator on standard error and reads the reply from standard input."""

    @property
    def columns(self) -> int:
        """The width of the terminal."""
        return RedrawnLines(sys.stderr).size.columns

    def find_prompt_blocker(self) -> str:
        """Return why the operator cannot be prompted, or "" if stdin and stderr are terminals."""
        if not _is_terminal(sys.stdin):
            return "standard input is not a terminal"
        if not _is_terminal(sys.stderr):
            return "standard error is not a terminal"
        return ""

    def ask(self, text: str, question: str) -> str:
        """Print ``text`` and ``question``, and return the line that the operator types.

        Both go to standard error, so that standard output contains only the command's result.
        Return an empty string after Ctrl-C, at end of input, or if the terminal is gone.
        """
        reply = ""
        with _raise_on_ctrl_c(), suppress(KeyboardInterrupt, OSError, ValueError):
            print(f"{text}\n", file=sys.stderr)
            # Discard anything typed ahead, so that it is not mistaken for the reply.
            with suppress(termios.error):
                termios.tcflush(sys.stdin, termios.TCIFLUSH)
            print(question, end="", file=sys.stderr, flush=True)
            _wait_for_input()
            reply = sys.stdin.readline()
        if not reply.endswith("\n"):
            with suppress(OSError, ValueError):
                print(file=sys.stderr, flush=True)
        return reply.strip()


def _wait_for_input() -> None:
    """Wait until the operator has typed a line.

    A signal that arrives just before a blocking call does not interrupt it. Python then runs the
    handler only when the call returns, so a single long wait could miss Ctrl-C.
    """
    while not select.select([sys.stdin], [], [], SIGNAL_CHECK_INTERVAL_S)[0]:
        pass


def _is_terminal(stream: TextIO | None) -> bool:
    try:
        return stream is not None and stream.isatty()
    except (AttributeError, ValueError):
        return False


@contextmanager
def _raise_on_ctrl_c() -> Iterator[None]:
    """Make Ctrl-C raise KeyboardInterrupt. The handler of ``salt-run`` would exit with code 0."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    if previous_handler is None:
        # The handler was not installed from Python, so Python cannot restore it.
        previous_handler = signal.SIG_DFL
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def get_width() -> int:
    """Return the width to use for standard output: the terminal's, or 80 for a pipe or a file."""
    if not sys.stdout.isatty():
        return DEFAULT_WIDTH
    return min(shutil.get_terminal_size((DEFAULT_WIDTH, 24)).columns, MAX_WIDTH)

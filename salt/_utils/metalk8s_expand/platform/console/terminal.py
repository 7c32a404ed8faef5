"""The operator's terminal: its size, lines that are redrawn in place, and prompts.

The terminal may close at any time, which must not abort a run.
"""

from __future__ import annotations

import logging
import os
import select
import shutil
import signal
import sys
import termios
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import TextIO

from metalk8s_expand.platform.console.text import DEFAULT_WIDTH
from metalk8s_expand.platform.salt.in_process.terminal import logs_to_terminal

CURSOR_UP = "\x1b[{}A"
CLEAR_LINE = "\x1b[2K"
CLEAR_BELOW = "\x1b[J"

FALLBACK_SIZE = os.terminal_size((DEFAULT_WIDTH, 24))
# Longer lines are hard to read, however wide the terminal is.
MAX_WIDTH = 120
SIGNAL_CHECK_INTERVAL_S = 0.2


def get_width() -> int:
    if not _is_terminal(sys.stdout):
        return DEFAULT_WIDTH
    return min(shutil.get_terminal_size(FALLBACK_SIZE).columns, MAX_WIDTH)


def can_rewrite(stream: TextIO, environment: Mapping[str, str]) -> bool:
    return _is_terminal(stream) and environment.get("TERM", "") not in ("", "dumb", "unknown")


def has_color(environment: Mapping[str, str]) -> bool:
    """See https://no-color.org."""
    return not environment.get("NO_COLOR")


def _is_terminal(stream: TextIO | None) -> bool:
    with suppress(AttributeError, ValueError):
        return stream is not None and stream.isatty()
    return False


def _read_size(stream: TextIO) -> os.terminal_size:
    with suppress(AttributeError, OSError, ValueError):
        size = os.get_terminal_size(stream.fileno())
        # ``kubectl exec`` may report 0 at first.
        return size if all(size) else FALLBACK_SIZE
    return FALLBACK_SIZE


def _write(stream: TextIO, text: str) -> None:
    with suppress(OSError, ValueError):
        print(text, end="", file=stream, flush=True)


class RedrawnLines:
    """The lines at the bottom of a terminal, which each ``draw`` replaces.

    It neither hides the cursor nor switches screens, so the terminal stays usable after a kill.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._lines: list[str] = []

    @property
    def size(self) -> os.terminal_size:
        return _read_size(self._stream)

    def draw(self, lines: Sequence[str]) -> None:
        if list(lines) == self._lines:
            return
        for handler in logging.getLogger().handlers:
            if logs_to_terminal(handler, self._stream):
                # Adding the same filter twice has no effect.
                handler.addFilter(self._erase_before_log)
        # If the terminal has shrunk, the first lines have scrolled out of reach.
        count = min(len(self._lines), self.size.lines - 1)
        up = CURSOR_UP.format(count) if count else ""
        text = "".join(f"{CLEAR_LINE}{line}\n" for line in lines)
        _write(self._stream, f"\r{up}{text}{CLEAR_BELOW}")
        self._lines = list(lines)

    def erase(self) -> None:
        self.draw([])

    def leave(self) -> None:
        """Leave the lines on the terminal as ordinary text."""
        self._lines = []
        for handler in logging.getLogger().handlers:
            handler.removeFilter(self._erase_before_log)

    def _erase_before_log(self, record: logging.LogRecord) -> bool:
        self.erase()
        return True


class OperatorTerminal:
    """Prompts on standard error, so that standard output has only the command's result."""

    @property
    def columns(self) -> int:
        return _read_size(sys.stderr).columns

    def find_prompt_blocker(self) -> str:
        """Return why the operator cannot be prompted, or else an empty string."""
        for name, stream in (("input", sys.stdin), ("error", sys.stderr)):
            if not _is_terminal(stream):
                return f"standard {name} is not a terminal"
        return ""

    def ask(self, text: str, question: str) -> str:
        """The reply is empty after Ctrl-C, at the end of input, or if the terminal is gone."""
        reply = ""
        with ExitStack() as cleanup, suppress(KeyboardInterrupt, OSError, ValueError):
            if threading.current_thread() is threading.main_thread():
                # The handler of ``salt-run`` would exit with code 0.
                previous = signal.signal(signal.SIGINT, signal.default_int_handler)
                cleanup.callback(signal.signal, signal.SIGINT, previous or signal.SIG_DFL)
            print(f"{text}\n", file=sys.stderr)
            # What was typed ahead must not count as the reply.
            with suppress(termios.error):
                termios.tcflush(sys.stdin, termios.TCIFLUSH)
            print(question, end="", file=sys.stderr, flush=True)
            # A signal that arrives just before a blocking call does not interrupt it.
            while not select.select([sys.stdin], [], [], SIGNAL_CHECK_INTERVAL_S)[0]:
                pass
            reply = sys.stdin.readline()
        if not reply.endswith("\n"):
            _write(sys.stderr, "\n")
        return reply.strip()

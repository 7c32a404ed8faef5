"""Signals that a run handles between two steps: SIGINT and SIGTERM, but not SIGHUP."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from metalk8s_expand.errors import StoppedError

HEEDED = (signal.SIGINT, signal.SIGTERM)
# An operator who loses the terminal can follow the run from another one, so the run does not stop
# halfway.
IGNORED = (signal.SIGHUP,)


class SignalFlag:
    """The ``name`` of the first signal that requested an end, empty before it.

    ``acknowledge`` gets the name at once, inside of the signal handler.
    """

    def __init__(self, acknowledge: Callable[[str], object] = lambda name: None) -> None:
        self.name = ""
        self._acknowledge = acknowledge
        self._ends_block = False

    def note(self, number: int, frame: FrameType | None) -> None:
        """Record the first signal; the second one ends the process at once."""
        if self.name:
            raise KeyboardInterrupt
        self.name = signal.Signals(number).name
        self._acknowledge(self.name)
        if self._ends_block:
            raise self._stopped()

    @contextmanager
    def ends_block(self) -> Iterator[None]:
        """Let the first signal end this block at once with StoppedError.

        Use it around long calls that change nothing, or that undo their changes.
        """
        before, self._ends_block = self._ends_block, True
        try:
            if self.name:
                raise self._stopped()
            yield
        finally:
            self._ends_block = before

    def _stopped(self) -> StoppedError:
        hint = "run the same command again"
        return StoppedError(f"the run was stopped while it waited ({self.name})", hint=hint)


@contextmanager
def handle_signals(
    acknowledge: Callable[[str], object] = lambda name: None,
) -> Iterator[SignalFlag]:
    """Handle signals inside the block; a thread other than the main thread receives none."""
    heard = SignalFlag(acknowledge)
    if threading.current_thread() is not threading.main_thread():
        yield heard
        return
    handlers: dict[signal.Signals, Any] = {
        **dict.fromkeys(HEEDED, heard.note),
        **dict.fromkeys(IGNORED, signal.SIG_IGN),
    }
    before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
    try:
        yield heard
    finally:
        for number, handler in before.items():
            # None is a handler that was not set from Python, and Python cannot restore it.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

"""Let a run stop at a safe point after SIGINT or SIGTERM.

The first signal only sets a flag, which the run checks between two of its steps. A second
signal raises KeyboardInterrupt. SIGHUP is ignored.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from metalk8s_expand.platform.errors import StoppedError


class SignalFlag:
    """Records the first SIGINT or SIGTERM. The handler calls ``acknowledge`` with its name."""

    def __init__(self, acknowledge: Callable[[str], object] = lambda name: None) -> None:
        # The name of the first signal, or empty until one arrives.
        self.name = ""
        self._acknowledge = acknowledge
        self._is_interruptible = False

    def handle(self, number: int, frame: FrameType | None) -> None:
        if self.name:
            raise KeyboardInterrupt
        self.name = signal.Signals(number).name
        self._acknowledge(self.name)
        if self._is_interruptible:
            raise self._build_error()

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let the first signal interrupt this block immediately with StoppedError.

        Use it around long calls that change nothing or that undo their own changes.
        """
        was_interruptible = self._is_interruptible
        self._is_interruptible = True
        try:
            if self.name:
                raise self._build_error()
            yield
        except Exception as error:
            # Salt and its callers turn any exception, including ours, into errors of their own.
            if self.name and not isinstance(error, StoppedError):
                raise self._build_error() from error
            raise
        finally:
            self._is_interruptible = was_interruptible

    def _build_error(self) -> StoppedError:
        hint = "run the same command again"
        return StoppedError(f"the run was stopped while it waited ({self.name})", hint=hint)


@contextmanager
def handle_signals(
    acknowledge: Callable[[str], object] = lambda name: None,
) -> Iterator[SignalFlag]:
    """Within this block, record SIGINT and SIGTERM in the yielded flag, and ignore SIGHUP.

    The previous handlers are restored afterwards. Outside the main thread, Python cannot install
    handlers, so the flag is never set.
    """
    flag = SignalFlag(acknowledge)
    if threading.current_thread() is not threading.main_thread():
        yield flag
        return
    handlers: dict[signal.Signals, Any] = {
        signal.SIGINT: flag.handle,
        signal.SIGTERM: flag.handle,
        # Losing the terminal must not stop a command halfway. The operator can follow its progress
        # from another terminal.
        signal.SIGHUP: signal.SIG_IGN,
    }
    previous_handlers = {
        number: signal.signal(number, handler) for number, handler in handlers.items()
    }
    try:
        yield flag
    finally:
        for number, handler in previous_handlers.items():
            # None means that the handler was not installed from Python and cannot be restored.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

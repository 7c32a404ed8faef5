"""Print timestamped progress to stderr, so that the user can tell a slow step from a hang."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from metalk8s_lab.errors import LabError

_COMMAND_STARTED_AT = time.monotonic()
_REMINDER_INTERVAL_S = 30.0


def print_progress(message: str) -> None:
    """Print a message, prefixed with the seconds since the command started."""
    # A single write prevents the lines of parallel steps from interleaving.
    sys.stderr.write(f"[{time.monotonic() - _COMMAND_STARTED_AT:6.1f}s] {message}\n")
    sys.stderr.flush()


@contextmanager
def report_step(message: str) -> Iterator[None]:
    """Print a line when the block starts, a reminder every 30 seconds, and the total duration."""
    started_at = time.monotonic()
    finished = threading.Event()

    def remind() -> None:
        while not finished.wait(_REMINDER_INTERVAL_S):
            print_progress(f"{message} … still running after {time.monotonic() - started_at:.0f} s")

    print_progress(f"{message} …")
    reminder = threading.Thread(target=remind, daemon=True)
    reminder.start()
    try:
        yield
    except LabError:
        # The error itself is printed last, after the parallel steps have finished.
        print_progress(f"{message}: failed after {time.monotonic() - started_at:.1f} s")
        raise
    finally:
        finished.set()
    print_progress(f"{message}: done in {time.monotonic() - started_at:.1f} s")

"""Time limits that hold on a slow or busy machine.

Tests do not measure speed; ``make bench`` does. Prefer to assert on an outcome, count the work or
inject a clock. Where a test needs real time, use the limits of this module.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# The limit for anything that should take a few seconds at most. A passing test never waits for it.
GENEROUS_S = 120
# How long a simulated hang lasts. Code that waits for the hang exceeds GENEROUS_S on any machine.
HANG_S = 600


@contextmanager
def does_not_hang() -> Iterator[None]:
    """Fail if the block takes ``GENEROUS_S`` or longer.

    Whatever the block must not wait for has to last ``HANG_S`` or forever.
    """
    started = time.monotonic()
    yield
    elapsed = time.monotonic() - started
    assert elapsed < GENEROUS_S, f"the block took {elapsed:.0f} s"


def eventually(what: str, probe: Callable[[], object], timeout: float = GENEROUS_S) -> None:
    """Call ``probe`` until it returns a true value; fail after ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while not probe():
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {timeout:.0f} s: {what}")
        time.sleep(0.05)


def assert_scales_linearly(work: Callable[[int], object], size: int) -> None:
    """Compare the CPU time of ``work(size)`` with that of an input a tenth as large.

    Linear work takes 10 times as long and quadratic work 100 times, on any machine.
    """

    def cpu_time(input_size: int) -> float:
        started = time.thread_time()
        work(input_size)
        return time.thread_time() - started

    small = cpu_time(size // 10)
    large = cpu_time(size)
    # The constant absorbs noise, such as a garbage collection, when both times are tiny.
    assert large < 30 * small + 1, f"CPU time grew from {small:.3f} s to {large:.3f} s"

"""Run independent tasks in threads."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar

from metalk8s_lab.errors import LabError

Item = TypeVar("Item")
Result = TypeVar("Result")

# Python raises KeyboardInterrupt in the main thread only. This passes it on to the others.
_interrupted = threading.Event()


def for_each(function: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Call ``function`` for all items in parallel, and return the results in order.

    A failure does not stop the other calls. Their errors are raised together at the end.
    """
    with ThreadPoolExecutor(max_workers=max(4, os.cpu_count() or 1)) as pool:
        try:
            futures = [pool.submit(function, item) for item in items]
            wait(futures)
        except KeyboardInterrupt:
            _interrupted.set()
            raise
    messages = []
    for future in futures:
        error = future.exception()
        if isinstance(error, LabError):
            messages.append(str(error))
        elif error is not None:
            raise error
    if messages:
        raise LabError("\n".join(messages))
    return [future.result() for future in futures]


def run_all(*tasks: Callable[[], Result]) -> list[Result]:
    """Call the functions in parallel, and return their results in order.

    A failure does not stop the other calls. Their errors are raised together at the end.
    """
    return for_each(lambda task: task(), tasks)


def raise_if_interrupted() -> None:
    """Raise ``KeyboardInterrupt`` in the calling thread if the user has pressed Ctrl-C."""
    if _interrupted.is_set():
        raise KeyboardInterrupt

"""Run independent tasks in threads."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from metalk8s_lab.errors import LabError

T = TypeVar("T")


def for_each(function: Callable[[T], object], items: Iterable[T]) -> None:
    """Call ``function`` for all items in parallel.

    A failure does not stop the other calls. Their errors are raised together at the end.
    """
    with ThreadPoolExecutor(max_workers=max(4, os.cpu_count() or 1)) as pool:
        futures = [pool.submit(function, item) for item in items]
    errors = [error for future in futures if (error := future.exception())]
    for error in errors:
        if not isinstance(error, LabError):
            raise error
    if errors:
        raise LabError("\n".join(str(error) for error in errors))


def run_all(*tasks: Callable[[], object]) -> None:
    """Run the tasks in parallel, with the error handling of ``for_each``."""
    for_each(lambda task: task(), tasks)

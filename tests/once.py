"""Build something once per test run, even when the tests run in several processes."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest


def once(factory: pytest.TempPathFactory, name: str, make: Callable[[Path], object]) -> Path:
    """Return a directory that ``make`` has filled. Only the first process calls ``make``."""
    base = factory.getbasetemp()
    # Each pytest-xdist worker has its own directory inside a shared one.
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    directory, marker = shared / name, shared / f"{name}.done"
    with (shared / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            directory.mkdir()
            make(directory)
            marker.touch()
    return directory

"""Allow only one command at a time to modify the lab. Read-only commands take no lock."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from metalk8s_lab.errors import LabError
from metalk8s_lab.progress import print_progress

_LOCK_TIMEOUT_S = 1800.0


@contextmanager
def locked(directory: Path, wait: float = _LOCK_TIMEOUT_S) -> Iterator[None]:
    """Hold the lab's lock, waiting up to ``wait`` seconds to acquire it.

    The kernel releases the lock when this process exits, even after SIGKILL.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o755)
    with (directory / "lock").open("a+") as file:
        _acquire(file.fileno(), directory / "lock", wait)
        file.seek(0)
        file.truncate()
        file.write(f"{os.getpid()}\n")
        file.flush()
        yield


def _acquire(descriptor: int, path: Path, wait: float) -> None:
    deadline = time.monotonic() + wait
    is_announced = False
    while True:
        try:
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = path.read_text().strip() or "unknown"
        if time.monotonic() > deadline:
            raise LabError(
                f"another lab command (process {holder}) still holds {path} after {wait:.0f} s"
            )
        if not is_announced:
            print_progress(f"another lab command is running (process {holder}); waiting for it")
            is_announced = True
        time.sleep(0.2)

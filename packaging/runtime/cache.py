"""Keep unpacked packages between builds, so that only the first build needs the network."""

from __future__ import annotations

import contextlib
import fcntl
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from runtime.packages import Package


def find_directory() -> Path:
    """Return the directory of the cached packages, below the Makefile's ``CACHE``."""
    if configured := os.environ.get("METALK8S_LAB_CACHE"):
        return Path(configured) / "runtime"
    if os.getuid() == 0:
        return Path("/var/cache/metalk8s-expand-lab/runtime")
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return user_cache / "metalk8s-expand/runtime"


def get_path(cache: Path, package: Package) -> Path:
    """Return the directory of an unpacked package. It exists only if it is complete."""
    return cache / package.sha256


@contextlib.contextmanager
def lock(cache: Path) -> Iterator[Path]:
    """Keep other builds from adding to the cache, and yield a scratch directory in it.

    Unpack a package in the scratch directory, and then rename it to its path in the cache.
    """
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            yield Path(scratch)

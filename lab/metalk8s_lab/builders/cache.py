"""Cache the results of slow builds in directories.

A directory's name contains a digest of the build's inputs, and it appears only once it is complete.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import shutil
from collections.abc import Callable
from pathlib import Path

from metalk8s_lab.parallel import raise_if_interrupted
from metalk8s_lab.progress import report_step


def digest(*inputs: object) -> str:
    """Return the first 16 hexadecimal digits of the SHA-256 of the inputs (any JSON values)."""
    return hashlib.sha256(json.dumps(inputs, sort_keys=True, default=str).encode()).hexdigest()[:16]


def file_digest(path: Path) -> str:
    """Return the SHA-256 of a file's content in hexadecimal."""
    sha = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            sha.update(chunk)
    return sha.hexdigest()


def get_or_build(path: Path, description: str, build: Callable[[Path], None]) -> Path:
    """Return the cache directory ``path``, calling ``build`` to fill it if it does not exist.

    ``build`` receives a temporary directory, which is renamed to ``path`` on success. Entries with
    other digests are never deleted, so that switching back to an earlier branch needs no rebuild.
    """
    if path.exists():
        return path
    path.parent.mkdir(parents=True, exist_ok=True)
    # Labs share the cache, so another process may be building the same directory.
    with path.with_name(f".lock-{path.name}").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if path.exists():
            return path
        unfinished = path.with_name(f".new-{path.name}")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir()
        with report_step(description):
            build(unfinished)
            # Ctrl-C may have killed a command whose failure the build tolerates.
            raise_if_interrupted()
        unfinished.rename(path)
    return path

"""Verify an etcd snapshot by the SHA-256 at its end."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from metalk8s_expand.platform.errors import ConflictError

HASH_BYTES = 32
CHUNK_BYTES = 1024 * 1024
# Page sizes are a multiple of this. So a file that ends with a hash is exactly HASH_BYTES longer
# than such a multiple, which is also how etcd's tools detect the hash.
SECTOR_BYTES = 512


@dataclass(frozen=True)
class VerifiedSnapshot:
    """The properties of a snapshot file that has passed verification."""

    # The file size in bytes.
    size: int
    # The hash of the database, which is also stored at the end of the file.
    sha256: str


def verify_snapshot(path: Path) -> VerifiedSnapshot:
    """Verify a snapshot file. Raises ConflictError if it is truncated, modified or malformed."""
    try:
        with path.open("rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            sha256 = _verify_hash(stream, size)
    except _InvalidSnapshotError as exc:
        raise ConflictError(
            f"{path} is not a valid snapshot of etcd: {exc}",
            code="snapshot-invalid",
            hint="do not restore from it",
        ) from exc
    return VerifiedSnapshot(size, sha256)


class _InvalidSnapshotError(Exception):
    """The file is not a valid snapshot. The message says why."""


def _verify_hash(stream: BinaryIO, size: int) -> str:
    """Compare the database's SHA-256 with the file's trailer, and return it in hexadecimal."""
    if size <= HASH_BYTES or size % SECTOR_BYTES != HASH_BYTES:
        raise _InvalidSnapshotError(
            "its length is not a number of pages plus the hash at the end: the file is truncated"
        )
    stream.seek(0)
    digest = hashlib.sha256()
    remaining = size - HASH_BYTES
    while remaining:
        chunk = stream.read(min(remaining, CHUNK_BYTES))
        if not chunk:
            raise _InvalidSnapshotError("it ended during the read")
        digest.update(chunk)
        remaining -= len(chunk)
    if digest.digest() != stream.read(HASH_BYTES):
        raise _InvalidSnapshotError(
            "its SHA-256 differs from the one at its end: the file was altered"
        )
    return digest.hexdigest()

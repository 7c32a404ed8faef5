"""Verify an etcd snapshot by the SHA-256 at its end."""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path

from metalk8s_expand.platform.errors import ConflictError

HASH_BYTES = 32
CHUNK_BYTES = 1024 * 1024
# Page sizes are a multiple of this. So a file that ends with a hash is exactly HASH_BYTES longer
# than such a multiple, which is also how etcd's tools detect the hash.
SECTOR_BYTES = 512


@dataclass(frozen=True)
class VerifiedSnapshot:
    # The file size in bytes.
    size: int
    # The hash of the database, which is also stored at the end of the file.
    sha256: str


def verify_snapshot(path: Path) -> VerifiedSnapshot:
    """Compare the database's SHA-256 with the one at the file's end. May raise ConflictError."""
    digest = hashlib.sha256()
    with path.open("rb") as stream:
        size = os.fstat(stream.fileno()).st_size
        if size <= HASH_BYTES or size % SECTOR_BYTES != HASH_BYTES:
            reason = (
                "its length is not a number of pages plus the hash at the end: the file is"
                " truncated"
            )
        else:
            for offset in range(0, size - HASH_BYTES, CHUNK_BYTES):
                digest.update(stream.read(min(CHUNK_BYTES, size - HASH_BYTES - offset)))
            if digest.digest() == stream.read(HASH_BYTES):
                return VerifiedSnapshot(size, digest.hexdigest())
            reason = "its SHA-256 differs from the one at its end: the file was altered"
    raise ConflictError(
        f"{path} is not a valid snapshot of etcd: {reason}",
        code="snapshot-invalid",
        hint="do not restore from it",
    )

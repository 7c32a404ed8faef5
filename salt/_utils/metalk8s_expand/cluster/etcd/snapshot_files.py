"""Verify snapshot files, and store them in a directory."""

from __future__ import annotations

import hashlib
import logging
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, TypeVar

from metalk8s_expand.cluster.etcd import snapshot_policy
from metalk8s_expand.cluster.etcd.snapshot_policy import format_size
from metalk8s_expand.platform.errors import ConflictError, PreflightError
from metalk8s_expand.platform.files import open_replacement
from metalk8s_expand.platform.messages import Command, Hint, Text
from metalk8s_expand.platform.sanitize import escape_control_chars

log = logging.getLogger(__name__)


HASH_BYTES = 32
CHUNK_BYTES = 1024 * 1024
# Page sizes are a multiple of this. So a file that ends with a hash is exactly HASH_BYTES longer
# than such a multiple, which is also how etcd's tools detect the hash.
SECTOR_BYTES = 512

T = TypeVar("T")

PILLAR_PATH = "metalk8s_expand:etcd_snapshot"

# Files are flushed to disk in increments of this size. One large flush at the end would stall the
# writes of an etcd member on the same disk.
_WRITEBACK_BYTES = 8 * 1024 * 1024
# Paths on the root file system. In a container, "/" is not the host's root, but MetalK8s mounts
# /etc/salt from the host into the Salt master's container.
ROOT_FILESYSTEM_PATHS = ("/", "/etc/salt")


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


class SnapshotDirectory:
    """A directory of snapshot files. File system errors are raised as PreflightError."""

    def __init__(self, directory: str, setting: str) -> None:
        self.directory = Path(directory)
        # The key below PILLAR_PATH that configures this directory.
        self.setting = setting

    def ensure_usable(self, create: bool) -> None:
        """Check that the directory exists.

        With ``create``, create it if needed and check that other users cannot replace its files.
        Do not pass ``create`` for a mount point: if the mount is missing, that would create a
        directory on the local disk.
        """
        with self._translate_errors("be accessed"):
            if create:
                self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = self.directory.stat()
        if not create:
            return
        if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            mode = stat.S_IMODE(status.st_mode)
            raise self._build_error(
                f"is writable by other users than its owner (mode {mode:04o})",
                Command(f"chmod go-w {self.directory}"),
                code="snapshot-directory-insecure",
            )
        if status.st_uid not in (0, os.geteuid()):
            raise self._build_error(
                f"belongs to the user {status.st_uid}",
                Command(f"chown root {self.directory}"),
                code="snapshot-directory-insecure",
            )

    def nearest_existing(self) -> SnapshotDirectory:
        """Return this directory if it exists, and otherwise its closest existing ancestor."""
        with self._translate_errors("be accessed"):
            candidates = (self.directory, *self.directory.parents)
            existing = next(path for path in candidates if path.exists())
        return SnapshotDirectory(str(existing), self.setting)

    def ensure_would_fit(self, cluster_id: int, size: int, spare: int) -> None:
        """Write nothing. Partial files count as free space, because they are deleted first."""
        if not self.directory.is_dir() or not os.access(self.directory, os.W_OK):
            raise self._build_access_error("is not a writable directory")
        partial_files = snapshot_policy.select_partial_files(self.list_names(), cluster_id)
        with self._translate_errors("be accessed"):
            reclaimable = sum(self.path(name).stat().st_size for name in partial_files)
        self.ensure_free_space(size, spare, reclaimable)

    def ensure_free_space(self, size: int, spare: int, reclaimable: int = 0) -> None:
        """Check that ``spare`` bytes stay free after ``size`` bytes are written."""
        with self._translate_errors("report its free space"):
            space = os.statvfs(self.directory)
        available = space.f_bavail * space.f_frsize + reclaimable
        if available >= size + spare:
            return
        message = (
            f"{self.directory} has {format_size(available)} free, but the snapshot of etcd needs"
            f" {format_size(size)}"
        )
        if spare:
            message += f", and {format_size(spare)} must stay free"
        hint = (
            f"free space there, name another directory in {PILLAR_PATH}:{self.setting}, or keep"
            f" fewer ({PILLAR_PATH}:keep)"
        )
        raise PreflightError(message, code="snapshot-no-space", hint=hint)

    def is_on_same_filesystem(self, other: SnapshotDirectory) -> bool:
        with self._translate_errors("be accessed"):
            return self.directory.stat().st_dev == other.directory.stat().st_dev

    def is_on_root(self) -> bool:
        with self._translate_errors("be accessed"):
            device = self.directory.stat().st_dev
        root_devices = {
            path.stat().st_dev for path in map(Path, ROOT_FILESYSTEM_PATHS) if path.exists()
        }
        return device in root_devices

    def path(self, name: str) -> Path:
        return self.directory / name

    def list_names(self) -> list[str]:
        """Return the sorted names of all files in the directory, including unrelated ones."""
        with self._translate_errors("be listed"):
            return sorted(path.name for path in self.directory.iterdir())

    def save(self, name: str, chunks: Iterable[bytes], verify: Callable[[Path], T]) -> T:
        """Write a file under a temporary name, call ``verify`` on it, then rename it atomically.

        Return the result of ``verify``. If ``chunks`` or ``verify`` raises, no file is left behind.
        """
        partial = self.path(snapshot_policy.format_partial_name(name))
        with (
            self._translate_errors("be written to"),
            open_replacement(self.path(name), partial) as stream,
        ):
            _write_to_disk(stream, chunks)
            with self._translate_errors("be read again"):
                return verify(partial)

    def remove(self, names: Iterable[str]) -> None:
        with self._translate_errors("be cleaned up"):
            for name in names:
                log.debug("etcd snapshot: deleting %s", escape_control_chars(self.path(name)))
                self.path(name).unlink(missing_ok=True)

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        """Convert an OSError to a PreflightError that says "the directory cannot <action>"."""
        try:
            yield
        except OSError as exc:
            raise self._build_access_error(f"cannot {action}: {exc.strerror or exc}") from exc

    def _build_access_error(self, problem: str) -> PreflightError:
        fix = f"make this directory accessible: {self.directory}"
        return self._build_error(problem, fix, code="snapshot-directory-inaccessible")

    def _build_error(self, problem: str, fix: Text, code: str) -> PreflightError:
        return PreflightError(
            f"the directory of etcd's snapshots, {self.directory}, {problem}",
            code=code,
            hint=Hint(fix, f", or set {PILLAR_PATH}:{self.setting} to another directory"),
        )


def read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as stream:
        while chunk := stream.read(CHUNK_BYTES):
            yield chunk


def _write_to_disk(stream: BinaryIO, chunks: Iterable[bytes]) -> None:
    descriptor = stream.fileno()
    pending_bytes = 0
    for chunk in chunks:
        pending_bytes += stream.write(chunk)
        if pending_bytes >= _WRITEBACK_BYTES:
            # On Linux this starts writing the data to disk, without waiting for it.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            pending_bytes = 0
    stream.flush()
    os.fsync(descriptor)
    # Drop the file from the page cache, so that verification reads what is on the disk.
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

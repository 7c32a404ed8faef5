"""Store snapshot files in a directory."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from metalk8s_expand.errors import PreflightError
from metalk8s_expand.etcd.snapshots import snapshot_policy
from metalk8s_expand.etcd.snapshots.bbolt import CHUNK_BYTES

T = TypeVar("T")

# A file goes to disk in steps of this size. One large flush at its end would stall the writes of
# an etcd member on the same disk.
_WRITEBACK_BYTES = 8 * 1024 * 1024
# The root of a container is its own. MetalK8s mounts this directory of its host into the master's.
ROOT = ("/", "/etc/salt")


class SnapshotDirectory:
    """A snapshot directory; ``setting`` is the pillar key that names it."""

    def __init__(self, directory: str, setting: str) -> None:
        self.directory = Path(directory)
        self.setting = setting

    def prepare(self, create: bool) -> None:
        """Create or check the directory.

        Raises PreflightError when other users could replace its files.

        A mount point is never created: without its mount it would be a directory on the local disk.
        """
        with self._refusing("be accessed"):
            if create:
                self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            status = self.directory.stat()
            if create and status.st_mode & 0o022:
                self._refuse(
                    "is writable by other users than its owner (mode"
                    f" {status.st_mode & 0o7777:04o})",
                    "chmod go-w",
                )
            if create and status.st_uid not in (0, os.geteuid()):
                self._refuse(f"belongs to the user {status.st_uid}", "chown root")

    def nearest_existing(self) -> SnapshotDirectory:
        """Return this directory, or the closest parent in which it would be created."""
        with self._refusing("be accessed"):
            parents = (self.directory, *self.directory.parents)
            existing = next(path for path in parents if path.exists())
        return SnapshotDirectory(str(existing), self.setting)

    def ensure_writable(self) -> None:
        """Raise PreflightError if no file can be created here, without creating one."""
        if not self.directory.is_dir() or not os.access(self.directory, os.W_OK):
            self._refuse("is not a writable directory", "make this directory accessible:")

    def total_size(self, names: Iterable[str]) -> int:
        """Return the size of these files in bytes."""
        with self._refusing("be accessed"):
            return sum(self.path(name).stat().st_size for name in names)

    def free(self) -> int:
        """Return the free bytes of the file system."""
        with self._refusing("report its free space"):
            space = os.statvfs(self.directory)
            return space.f_bavail * space.f_frsize

    def is_beside(self, other: SnapshotDirectory) -> bool:
        """Return whether both are on the same file system."""
        with self._refusing("be accessed"):
            return self.directory.stat().st_dev == other.directory.stat().st_dev

    def is_on_root(self) -> bool:
        """Return whether the directory is on the root file system of this host."""
        with self._refusing("be accessed"):
            device = self.directory.stat().st_dev
        return device in {Path(place).stat().st_dev for place in ROOT if Path(place).exists()}

    def path(self, name: str) -> Path:
        return self.directory / name

    def names(self) -> list[str]:
        """Return all files in the directory, of any owner."""
        with self._refusing("be listed"):
            return sorted(path.name for path in self.directory.iterdir())

    def save(self, name: str, pieces: Iterable[bytes], check: Callable[[Path], T]) -> T:
        """Write a file, read it again with ``check``, then rename it.

        Return the result of ``check``. If the check or the source of the pieces raises an
        exception, no part of the file remains.
        """
        partial = self.path(snapshot_policy.format_partial_name(name))
        try:
            self._write(partial, pieces)
            with self._refusing("be read again"):
                result = check(partial)
            with self._refusing("be written to"):
                os.replace(partial, self.path(name))
                directory = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
                try:
                    os.fsync(directory)
                except OSError as exc:
                    # Some network file systems do not support this on a directory.
                    if exc.errno not in (errno.EINVAL, errno.ENOTSUP):
                        raise
                finally:
                    os.close(directory)
            return result
        finally:
            with suppress(OSError):
                partial.unlink(missing_ok=True)

    def remove(self, names: Iterable[str]) -> None:
        """Remove the files; a file that another process has already removed is no error."""
        with self._refusing("be cleaned up"):
            for name in names:
                self.path(name).unlink(missing_ok=True)

    def _write(self, path: Path, pieces: Iterable[bytes]) -> None:
        with self._refusing("be written to"):
            path.unlink(missing_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
        with self._refusing("be written to"), os.fdopen(descriptor, "wb") as stream:
            pending_bytes = 0
            for piece in pieces:
                pending_bytes += stream.write(piece)
                if pending_bytes >= _WRITEBACK_BYTES:
                    # On Linux this starts writing the data to disk, without waiting for it.
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                    pending_bytes = 0
            stream.flush()
            os.fsync(descriptor)
            # The check then reads from the disk, not from the page cache.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    @contextmanager
    def _refusing(self, what: str) -> Iterator[None]:
        try:
            yield
        except OSError as exc:
            self._refuse(
                f"cannot {what}: {exc.strerror or exc}", "make this directory accessible:", exc
            )

    def _refuse(self, what: str, remedy: str, cause: OSError | None = None) -> None:
        raise PreflightError(
            f"the directory of etcd's snapshots, {self.directory}, {what}",
            hint=(
                f"{remedy} {self.directory}, or set metalk8s_expand:etcd_snapshot:{self.setting} to"
                " another directory"
            ),
        ) from cause


def read_chunks(path: Path) -> Iterator[bytes]:
    """Yield a file in pieces."""
    with path.open("rb") as stream:
        while piece := stream.read(CHUNK_BYTES):
            yield piece

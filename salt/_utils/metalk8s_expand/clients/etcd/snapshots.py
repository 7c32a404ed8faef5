"""Snapshots of etcd: the stream of a member, the directory of the files, and their verification.

A file contains etcd's store as pages in bbolt's format, followed by the SHA-256 of these pages. It
is verified without etcd's tools, and readable by its owner only.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import http.client
import json
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, TypeVar
from urllib.parse import urlsplit

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.etcd.api import Etcd
from metalk8s_expand.domain import snapshot_policy
from metalk8s_expand.domain.parsing.addresses import is_ipv6
from metalk8s_expand.domain.quorum import CLIENT_PORT
from metalk8s_expand.errors import ConflictError, PreflightError, UnreachableError

HASH_BYTES = 32
# Page sizes are a multiple of this, so etcd's tools recognize a file with a hash by its length.
SECTOR = 512
MAGIC, VERSION = 0xED0CDAED, 2
KEYS = b"key"
_HEADER = struct.Struct("<QHHI")
# Magic, version, page size, flags, root bucket's page and sequence, freelist, number of pages,
# transaction; then their hash.
_META, _META_HASH = struct.Struct("<IIIIQQQQQ"), struct.Struct("<Q")
_BRANCH, _LEAF = struct.Struct("<IIQ"), struct.Struct("<IIII")
_BRANCH_FLAG, _LEAF_FLAG, _META_FLAG = 0x01, 0x02, 0x04
_BUCKET_BYTES, _MAX_DEPTH, _MAX_PAGE_BYTES = 16, 32, 64 * 1024 * 1024
_PIECE = 1024 * 1024
# A file goes to disk in steps of this size. One large flush at its end would stall the writes of
# an etcd member on the same disk.
_WRITEBACK_BYTES = 8 * 1024 * 1024
# The root of a container is its own. MetalK8s mounts this directory of its host into the master's.
ROOT = ("/", "/etc/salt")
T = TypeVar("T")
PATH = "/v3/maintenance/snapshot"
# Seconds for which a member may send nothing.
SILENCE_S = 30.0
_READ = 64 * 1024
# etcd sends pieces of 32 KiB.
_LONGEST = 4 * 1024 * 1024


@dataclass(frozen=True)
class VerifiedSnapshot:
    """A sound snapshot: its size in bytes, its hash, and the revision of its newest write."""

    size: int
    sha256: str
    revision: int


def verify_snapshot(path: Path) -> VerifiedSnapshot:
    """Verify a snapshot file. Raises ConflictError when it is not exactly what a member sent."""
    try:
        with path.open("rb") as stream:
            size = stream.seek(0, 2)
            return VerifiedSnapshot(
                size, _hash(stream, size), _Store(stream, size - HASH_BYTES).revision()
            )
    except (_Unsound, struct.error) as exc:
        raise ConflictError(
            f"{path} is not a valid snapshot of etcd: {exc}", hint="do not restore from it"
        ) from exc


class _Unsound(Exception):
    """The defect of a snapshot file."""


def _hash(stream: BinaryIO, size: int) -> str:
    if size <= HASH_BYTES or size % SECTOR != HASH_BYTES:
        raise _Unsound(
            f"its length of {size} bytes is not a number of pages plus the hash at the end: the"
            " file is truncated"
        )
    stream.seek(0)
    digest, left = hashlib.sha256(), size - HASH_BYTES
    while left:
        piece = stream.read(min(left, _PIECE))
        if not piece:
            raise _Unsound("it ended during the read")
        digest.update(piece)
        left -= len(piece)
    if digest.digest() != stream.read(HASH_BYTES):
        raise _Unsound("its SHA-256 differs from the one at its end: the file was altered")
    return digest.hexdigest()


@dataclass(frozen=True)
class _Meta:
    page_size: int
    root: int
    pages: int
    transaction: int


class _Store:
    """The pages that lead to the last key of the bucket of keys."""

    def __init__(self, stream: BinaryIO, size: int) -> None:
        self._stream, self._size = stream, size
        first = self._meta(0)
        # A snapshot begins with two meta pages, of the last transaction and of the one before.
        self._newest = max(first, self._meta(first.page_size), key=lambda meta: meta.transaction)
        if self._newest.pages * self._newest.page_size > size:
            raise _Unsound(
                f"it has {size} bytes, but should have {self._newest.pages} pages of"
                f" {self._newest.page_size}"
            )

    def revision(self) -> int:
        """Return the newest revision; that of an empty store is 1."""
        bucket = self._last(self._page(self._newest.root), KEYS)
        if bucket is None or bucket[0] != KEYS:
            raise _Unsound("it has no bucket of keys")
        value = bucket[1]
        (root,) = struct.unpack_from("<Q", value)
        # bbolt stores a small bucket inline; its page number is then 0.
        last = self._last(self._page(root) if root else value[_BUCKET_BYTES:])
        return int(struct.unpack_from(">q", last[0])[0]) if last else 1

    def _meta(self, offset: int) -> _Meta:
        raw = self._read(offset, _HEADER.size + _META.size + _META_HASH.size)
        _, flags, _, _ = _HEADER.unpack_from(raw)
        body = raw[_HEADER.size : _HEADER.size + _META.size]
        magic, version, page_size, _, root, _, _, pages, transaction = _META.unpack(body)
        if not flags & _META_FLAG or magic != MAGIC or version != VERSION:
            raise _Unsound(f"it has no meta page of bbolt at byte {offset}")
        if _META_HASH.unpack_from(raw, _HEADER.size + _META.size)[0] != _fnv(body):
            raise _Unsound(f"the meta page at byte {offset} was altered")
        if page_size < SECTOR or page_size & (page_size - 1):
            raise _Unsound(f"its page size is {page_size}")
        return _Meta(page_size, root, pages, transaction)

    def _page(self, number: int) -> bytes:
        if not 2 <= number < self._newest.pages:
            raise _Unsound(f"it refers to page {number}, which does not exist")
        offset, page_size = number * self._newest.page_size, self._newest.page_size
        overflow = _HEADER.unpack(self._read(offset, _HEADER.size))[3]
        return self._read(offset, page_size * (1 + overflow))

    def _last(self, page: bytes, wanted: bytes | None = None) -> tuple[bytes, bytes] | None:
        """Return the last key, or the last one up to ``wanted``, with its value.

        Return None if there is none.
        """
        for _ in range(_MAX_DEPTH):
            _, flags, count, _ = _HEADER.unpack_from(page)
            if not flags & (_LEAF_FLAG | _BRANCH_FLAG):
                raise _Unsound("a page of its tree has the wrong type")
            item = _leaf if flags & _LEAF_FLAG else _branch
            items = [item(page, index) for index in range(count)]
            fitting = [item for item in items if wanted is None or item[0] <= wanted]
            if not fitting or flags & _LEAF_FLAG:
                return fitting[-1] if fitting else None
            page = self._page(int.from_bytes(fitting[-1][1], "little"))
        raise _Unsound("its tree is too deep")

    def _read(self, offset: int, count: int) -> bytes:
        if count > _MAX_PAGE_BYTES or offset + count > self._size:
            raise _Unsound(f"a page at byte {offset} extends beyond its end")
        self._stream.seek(offset)
        return self._stream.read(count)


def _leaf(page: bytes, index: int) -> tuple[bytes, bytes]:
    start = _HEADER.size + index * _LEAF.size
    _, place, key, value = _LEAF.unpack_from(page, start)
    start += place
    return page[start : start + key], page[start + key : start + key + value]


def _branch(page: bytes, index: int) -> tuple[bytes, bytes]:
    start = _HEADER.size + index * _BRANCH.size
    place, key, number = _BRANCH.unpack_from(page, start)
    return page[start + place : start + place + key], number.to_bytes(8, "little")


def _fnv(data: bytes) -> int:
    """FNV-1a of 64 bits."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value


class SnapshotFiles:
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

    def nearest_existing(self) -> SnapshotFiles:
        """Return this directory, or the closest parent in which it would be created."""
        with self._refusing("be accessed"):
            parents = (self.directory, *self.directory.parents)
            existing = next(path for path in parents if path.exists())
        return SnapshotFiles(str(existing), self.setting)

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

    def is_beside(self, other: SnapshotFiles) -> bool:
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
        partial = self.path(snapshot_policy.partial(name))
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


def contents(path: Path) -> Iterator[bytes]:
    """Yield a file in pieces."""
    with path.open("rb") as stream:
        while piece := stream.read(_PIECE):
            yield piece


def snapshot_pieces(etcd: Etcd, url: str, timeout: float, clock: Clock) -> Iterator[bytes]:
    """Yield the snapshot of the member at this URL in order, with its SHA-256 at the end.

    Raises UnreachableError when the stream breaks off, is no snapshot, or has not ended after
    ``timeout`` seconds. The caller must then discard the received pieces. Only the hash shows
    whether the snapshot is complete.
    """
    deadline = clock.monotonic() + timeout
    place = urlsplit(url)
    silence = max(1.0, min(SILENCE_S, timeout))
    connection = http.client.HTTPSConnection(
        place.hostname or "", place.port or CLIENT_PORT, timeout=silence, context=etcd.tls()
    )
    remaining = 1
    try:
        for line in _lines(connection, url, deadline, clock):
            piece, remaining = _decoded(line, url)
            yield piece
    except (OSError, http.client.HTTPException) as exc:
        raise UnreachableError(
            f"etcd at {url} aborts its snapshot: {exc or type(exc).__name__}"
        ) from exc
    finally:
        connection.close()
    if remaining:
        raise UnreachableError(
            f"etcd at {url} ends its snapshot early: {remaining} bytes are missing"
        )


def is_local(url: str) -> bool:
    """Return whether the host of a URL is an address of this host."""
    host = urlsplit(url).hostname or ""
    with socket.socket(
        socket.AF_INET6 if is_ipv6(host) else socket.AF_INET, socket.SOCK_DGRAM
    ) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
        return True


def _lines(
    connection: http.client.HTTPSConnection, url: str, deadline: float, clock: Clock
) -> Iterator[bytes]:
    connection.request("POST", PATH, "{}", {"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status != 200:
        text = response.read(300).decode("utf-8", "replace")
        raise UnreachableError(f"etcd at {url} delivers no snapshot: {response.status} {text}")
    rest = b""
    while chunk := response.read1(_READ):
        *lines, rest = (rest + chunk).split(b"\n")
        yield from filter(None, lines)
        if clock.monotonic() > deadline:
            raise UnreachableError(
                f"etcd at {url} did not complete its snapshot in time",
                hint="raise etcd_snapshot:timeout_s",
            )
        if len(rest) > _LONGEST:
            raise UnreachableError(f"etcd at {url} does not answer with a snapshot")
    if rest:
        yield rest


def _decoded(line: bytes, url: str) -> tuple[bytes, int]:
    """Return the piece of one object and the number of bytes that remain."""
    try:
        answer = json.loads(line)
        if "error" in answer:
            error = answer["error"]
            raise UnreachableError(
                f"etcd at {url} aborts its snapshot: {error.get('message', error)}"
            )
        result = answer["result"]
        piece = base64.b64decode(result.get("blob", ""), validate=True)
        return piece, int(result.get("remaining_bytes", 0))
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise UnreachableError(
            f"etcd at {url} does not answer with a snapshot: {line[:100]!r}"
        ) from exc

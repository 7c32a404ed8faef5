"""Verify an etcd snapshot: its SHA-256 trailer and the structure of its bbolt database."""

from __future__ import annotations

import hashlib
import os
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, NamedTuple

from metalk8s_expand.platform.errors import ConflictError

HASH_BYTES = 32
CHUNK_BYTES = 1024 * 1024
# Page sizes are a multiple of this. So a file that ends with a hash is exactly HASH_BYTES longer
# than such a multiple, which is also how etcd's tools detect the hash.
SECTOR_BYTES = 512
MAGIC = 0xED0CDAED
VERSION = 2
# The bucket that holds etcd's key-value data. Each of its keys starts with a revision.
KEY_BUCKET = b"key"

# Page number, flags, element count, number of overflow pages.
_PAGE_HEADER = struct.Struct("<QHHI")
# Magic, version, page size, flags, root bucket's page and sequence, freelist page, page count,
# transaction ID.
_META = struct.Struct("<IIIIQQQQQ")
_META_CHECKSUM = struct.Struct("<Q")
# Key offset, key size, child page.
_BRANCH_ELEMENT = struct.Struct("<IIQ")
# Flags, key offset, key size, value size.
_LEAF_ELEMENT = struct.Struct("<IIII")
_BRANCH_FLAG = 0x01
_LEAF_FLAG = 0x02
_META_FLAG = 0x04
_META_PAGE_COUNT = 2
_BUCKET_HEADER_BYTES = 16
_MAX_TREE_DEPTH = 32
_MAX_PAGE_BYTES = 64 * 1024 * 1024
_FNV_OFFSET_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3


@dataclass(frozen=True)
class VerifiedSnapshot:
    """The properties of a snapshot file that has passed verification."""

    # The file size in bytes.
    size: int
    # The hash of the database, which is also stored at the end of the file.
    sha256: str
    # The revision of the last write that the snapshot contains.
    revision: int


def verify_snapshot(path: Path) -> VerifiedSnapshot:
    """Verify a snapshot file. Raises ConflictError if it is truncated, modified or malformed."""
    try:
        with path.open("rb") as stream:
            size = stream.seek(0, os.SEEK_END)
            sha256 = _verify_hash(stream, size)
            revision = _Database(stream, size - HASH_BYTES).read_revision()
    except (_InvalidSnapshotError, struct.error) as exc:
        raise ConflictError(
            f"{path} is not a valid snapshot of etcd: {exc}",
            code="snapshot-invalid",
            hint="do not restore from it",
        ) from exc
    return VerifiedSnapshot(size, sha256, revision)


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


@dataclass(frozen=True)
class _Meta:
    """The fields of a bbolt meta page that verification needs."""

    page_size: int
    root_page: int
    page_count: int
    transaction_id: int


class _Element(NamedTuple):
    """An entry of a page of the B+ tree."""

    key: bytes
    # In a branch page, this is the child's page number in little-endian byte order.
    value: bytes


class _Database:
    """A minimal reader of bbolt, etcd's database format, that only finds the latest revision.

    It reads just the pages of the B+ tree that lead to the last key.
    """

    def __init__(self, stream: BinaryIO, size: int) -> None:
        self._stream = stream
        self._size = size
        # The file starts with two meta pages, for the last transaction and the one before it.
        first = self._read_meta(0)
        second = self._read_meta(first.page_size)
        self._meta = max(first, second, key=lambda meta: meta.transaction_id)
        if self._meta.page_count * self._meta.page_size > size:
            raise _InvalidSnapshotError(
                f"it has {size // self._meta.page_size} pages, but should have"
                f" {self._meta.page_count}"
            )

    def read_revision(self) -> int:
        """Return the latest revision, which is 1 for an empty database."""
        bucket = self._find_last(self._read_page(self._meta.root_page), max_key=KEY_BUCKET)
        if bucket is None or bucket.key != KEY_BUCKET:
            raise _InvalidSnapshotError("it has no bucket of keys")
        (root_page,) = struct.unpack_from("<Q", bucket.value)
        # bbolt stores a small bucket inline, and then its page number is 0.
        page = self._read_page(root_page) if root_page else bucket.value[_BUCKET_HEADER_BYTES:]
        last = self._find_last(page)
        if last is None:
            return 1
        (revision,) = struct.unpack_from(">q", last.key)
        return int(revision)

    def _read_meta(self, offset: int) -> _Meta:
        """Read and validate the bbolt meta page that starts at this byte offset."""
        checksum_offset = _PAGE_HEADER.size + _META.size
        page = self._read(offset, checksum_offset + _META_CHECKSUM.size)
        _, flags, _, _ = _PAGE_HEADER.unpack_from(page)
        body = page[_PAGE_HEADER.size : checksum_offset]
        magic, version, page_size, _, root, _, _, page_count, transaction_id = _META.unpack(body)
        if not flags & _META_FLAG or magic != MAGIC or version != VERSION:
            raise _InvalidSnapshotError(f"it has no meta page of bbolt at byte {offset}")
        (checksum,) = _META_CHECKSUM.unpack_from(page, checksum_offset)
        if checksum != _compute_fnv1a(body):
            raise _InvalidSnapshotError(f"the meta page at byte {offset} was altered")
        is_power_of_two = page_size.bit_count() == 1
        if page_size < SECTOR_BYTES or not is_power_of_two:
            raise _InvalidSnapshotError(f"its page size is {page_size}")
        return _Meta(page_size, root, page_count, transaction_id)

    def _read_page(self, number: int) -> bytes:
        """Read a page together with its overflow pages."""
        if not _META_PAGE_COUNT <= number < self._meta.page_count:
            raise _InvalidSnapshotError(f"it refers to page {number}, which does not exist")
        offset = number * self._meta.page_size
        _, _, _, overflow = _PAGE_HEADER.unpack(self._read(offset, _PAGE_HEADER.size))
        return self._read(offset, self._meta.page_size * (1 + overflow))

    def _find_last(self, page: bytes, max_key: bytes | None = None) -> _Element | None:
        """Return the last element of the tree under ``page``, ignoring keys above ``max_key``."""
        for _ in range(_MAX_TREE_DEPTH):
            _, flags, count, _ = _PAGE_HEADER.unpack_from(page)
            if not flags & (_LEAF_FLAG | _BRANCH_FLAG):
                raise _InvalidSnapshotError("a page of its tree has the wrong type")
            is_leaf = flags & _LEAF_FLAG
            parse = _parse_leaf_element if is_leaf else _parse_branch_element
            elements = [parse(page, index) for index in range(count)]
            if max_key is not None:
                elements = [element for element in elements if element.key <= max_key]
            if not elements:
                return None
            if is_leaf:
                return elements[-1]
            page = self._read_page(int.from_bytes(elements[-1].value, "little"))
        raise _InvalidSnapshotError("its tree is too deep")

    def _read(self, offset: int, count: int) -> bytes:
        if count > _MAX_PAGE_BYTES or offset + count > self._size:
            raise _InvalidSnapshotError(f"a page at byte {offset} extends beyond its end")
        self._stream.seek(offset)
        return self._stream.read(count)


def _parse_leaf_element(page: bytes, index: int) -> _Element:
    start = _PAGE_HEADER.size + index * _LEAF_ELEMENT.size
    _, key_offset, key_size, value_size = _LEAF_ELEMENT.unpack_from(page, start)
    key_start = start + key_offset
    key_end = key_start + key_size
    return _Element(page[key_start:key_end], page[key_end : key_end + value_size])


def _parse_branch_element(page: bytes, index: int) -> _Element:
    start = _PAGE_HEADER.size + index * _BRANCH_ELEMENT.size
    key_offset, key_size, child_page = _BRANCH_ELEMENT.unpack_from(page, start)
    key_start = start + key_offset
    return _Element(page[key_start : key_start + key_size], child_page.to_bytes(8, "little"))


def _compute_fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash, which bbolt uses as the checksum of its meta pages."""
    checksum = _FNV_OFFSET_BASIS
    for byte in data:
        checksum = ((checksum ^ byte) * _FNV_PRIME) % 2**64
    return checksum

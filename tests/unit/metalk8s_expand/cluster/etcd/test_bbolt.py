"""Test snapshot verification on damaged databases. The integration tests use real ones."""

from __future__ import annotations

import hashlib
import struct
from pathlib import Path
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.cluster.etcd.snapshots import bbolt
from metalk8s_expand.cluster.etcd.snapshots.bbolt import MAGIC, VERSION, verify_snapshot
from metalk8s_expand.platform.errors import ConflictError

PAGE, REVISION = 512, 4711
LEAF, META = 2, 4


def leaf(number: int, key: bytes, value: bytes) -> bytes:
    """Return a page of bbolt with one entry."""
    entry = struct.pack("<IIII", 0, 16, len(key), len(value))
    return struct.pack("<QHHI", number, LEAF, 1, 0) + entry + key + value


def meta(number: int, page_size: int = PAGE, root: int = 2, pages: int = 4) -> bytes:
    """Return a meta page of bbolt with a valid hash."""
    body = struct.pack("<IIIIQQQQQ", MAGIC, VERSION, page_size, 0, root, 0, 9, pages, number)
    return (
        struct.pack("<QHHI", number, META, 0, 0)
        + body
        + struct.pack("<Q", bbolt._compute_fnv1a(body))
    )


def store(*metas: bytes) -> bytes:
    """Return the pages of a store with one revision."""
    bucket = leaf(2, b"key", struct.pack("<QQ", 3, 0))
    keys = leaf(3, struct.pack(">q", REVISION) + b"_" + bytes(8), b"value")
    return b"".join(page.ljust(PAGE, b"\0") for page in (*metas, bucket, keys))


def write(folder: Path, pages: bytes) -> Path:
    """Write a snapshot whose hash is right, so that its pages are read."""
    path = folder / "snapshot.db"
    path.write_bytes(pages + hashlib.sha256(pages).digest())
    return path


def test_revision_of_small_store(tmp_path: Path) -> None:
    assert verify_snapshot(write(tmp_path, store(meta(0), meta(1)))).revision == REVISION


NUMBERS = st.sampled_from([0, 1, 2, 3, 4, 511, 512, 1024, 2**16, 2**31]) | st.integers(0, 2**32 - 1)


@given(
    st.tuples(NUMBERS, NUMBERS, NUMBERS) | st.just((PAGE, 2, 4)),
    st.dictionaries(st.integers(0, 4 * PAGE - 1), st.integers(0, 255), max_size=6),
    st.integers(0, 5),
)
def test_any_damage_is_detected_or_harmless(
    tmp_path_factory: Any, numbers: tuple[int, int, int], bytes_at: dict[int, int], pages: int
) -> None:
    """A damaged store may have a correct hash: a member sends what its disk holds."""
    whole = bytearray(store(meta(0), meta(1, *numbers)))
    for place, byte in bytes_at.items():
        whole[place] = byte
    path = write(tmp_path_factory.getbasetemp(), bytes(whole[: pages * PAGE]))
    try:
        assert isinstance(verify_snapshot(path).revision, int)
    except ConflictError as error:
        assert "is not a valid snapshot of etcd" in str(error)

"""Read the member and cluster IDs from the start of an etcd write-ahead log (WAL).

The format is defined in ``server/storage/wal`` of the etcd repository.
"""

from __future__ import annotations

from typing import NamedTuple

from metalk8s_expand.platform.parsing import protobuf

# The metadata record is within this many bytes from the start of a WAL file.
HEADER_BYTES = 512

# Each record follows an 8-byte, little-endian frame header. The lower seven bytes are the record's
# length. If the top bit of the highest byte is set, its lowest three bits are the padding's length.
_FRAME_HEADER_BYTES = 8
_METADATA_RECORD_TYPE = 1
# Protobuf field numbers of a record.
_TYPE_FIELD = 1
_DATA_FIELD = 3
# Protobuf field numbers of the metadata.
_MEMBER_ID_FIELD = 1
_CLUSTER_ID_FIELD = 2


class MemberIdentity(NamedTuple):
    """The etcd member that a data directory belongs to."""

    member_id: int
    cluster_id: int


def parse_identity(wal: bytes) -> MemberIdentity | None:
    """Return the IDs in the first metadata record, or None if there is no such record.

    Corrupt data may raise ValueError or KeyError.
    """
    while len(wal) > _FRAME_HEADER_BYTES:
        length = int.from_bytes(wal[:7], "little")
        padding = wal[7] & 0x7 if wal[7] & 0x80 else 0
        record_end = _FRAME_HEADER_BYTES + length
        record = protobuf.decode_message(wal[_FRAME_HEADER_BYTES:record_end])
        if record.integers.get(_TYPE_FIELD) == _METADATA_RECORD_TYPE:
            metadata = protobuf.decode_message(record.strings[_DATA_FIELD]).integers
            return MemberIdentity(metadata[_MEMBER_ID_FIELD], metadata[_CLUSTER_ID_FIELD])
        if length == 0:
            return None
        wal = wal[record_end + padding :]
    return None

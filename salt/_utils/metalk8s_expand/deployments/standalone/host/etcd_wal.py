"""Read the member and cluster IDs from the start of an etcd write-ahead log (WAL).

The format is defined in ``server/storage/wal`` of the etcd repository.
"""

from __future__ import annotations

from typing import Any, NamedTuple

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
# Protobuf wire types.
_VARINT = 0
_LENGTH_DELIMITED = 2


class MemberIdentity(NamedTuple):
    """The etcd member that a data directory belongs to."""

    member_id: int
    cluster_id: int


def parse_identity(wal: bytes) -> MemberIdentity | None:
    """Return the IDs in the first metadata record, or None if there is no such record.

    Corrupt data may raise ValueError, LookupError or TypeError.
    """
    while len(wal) > _FRAME_HEADER_BYTES:
        length = int.from_bytes(wal[:7], "little")
        padding = wal[7] & 0x7 if wal[7] & 0x80 else 0
        record_end = _FRAME_HEADER_BYTES + length
        record = _parse_message(wal[_FRAME_HEADER_BYTES:record_end])
        if record.get(_TYPE_FIELD) == _METADATA_RECORD_TYPE:
            metadata = _parse_message(record[_DATA_FIELD])
            return MemberIdentity(metadata[_MEMBER_ID_FIELD], metadata[_CLUSTER_ID_FIELD])
        if length == 0:
            return None
        wal = wal[record_end + padding :]
    return None


def _parse_message(message: bytes) -> dict[int, Any]:
    """Decode a protobuf message that contains only integers and byte strings, by field number."""
    fields: dict[int, Any] = {}
    offset = 0
    while offset < len(message):
        tag, offset = _parse_varint(message, offset)
        value, offset = _parse_varint(message, offset)
        field_number = tag >> 3
        wire_type = tag & 0x7
        if wire_type == _VARINT:
            fields[field_number] = value
        elif wire_type == _LENGTH_DELIMITED:
            fields[field_number] = message[offset : offset + value]
            offset += value
        else:
            raise ValueError(f"field {field_number} has an unsupported wire type")
    return fields


def _parse_varint(message: bytes, offset: int) -> tuple[int, int]:
    """Return the variable-length integer at an offset, and the offset that follows it."""
    value = 0
    shift = 0
    while True:
        byte = message[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if not byte & 0x80:
            return value, offset
        shift += 7

"""Decode the protobuf messages of etcd. Neither the master nor a minion has a library for that."""

from __future__ import annotations

from typing import NamedTuple

# The wire types that etcd's messages use.
_VARINT = 0
_LENGTH_DELIMITED = 2
_MAX_VARINT_BYTES = 10


class DecodedMessage(NamedTuple):
    """The fields of a message by number. Encoders may omit a field that is 0 or empty."""

    integers: dict[int, int]
    strings: dict[int, bytes]


def decode_message(encoded: bytes) -> DecodedMessage:
    """Decode a message of integers and byte strings. Raises ValueError if it is malformed."""
    message = DecodedMessage({}, {})
    offset = 0
    while offset < len(encoded):
        tag, offset = _decode_varint(encoded, offset)
        field, wire_type = divmod(tag, 8)
        if wire_type not in (_VARINT, _LENGTH_DELIMITED):
            raise ValueError(f"field {field} has the unexpected wire type {wire_type}")
        value, offset = _decode_varint(encoded, offset)
        if wire_type == _VARINT:
            message.integers[field] = value
            continue
        end = offset + value
        if end > len(encoded):
            raise ValueError(f"field {field} extends beyond its message")
        message.strings[field] = encoded[offset:end]
        offset = end
    return message


def _decode_varint(encoded: bytes, offset: int) -> tuple[int, int]:
    """Return the integer at ``offset``, and the offset after it."""
    value = 0
    for index, byte in enumerate(encoded[offset : offset + _MAX_VARINT_BYTES]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            return value, offset + index + 1
    raise ValueError("a message has a malformed integer")

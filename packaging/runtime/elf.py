"""Read and strip 64-bit little-endian ELF files.

This module replaces ``readelf`` and ``strip``, so that the result of a build does not depend on
the version of binutils or on the architecture of the machine. It uses only the program headers,
as the dynamic loader does. elf(5) describes the structures.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from dataclasses import dataclass

MAGIC = b"\x7fELF"

# Offsets of fields in the file header.
_E_PHOFF = 32
_E_SHOFF = 40
_E_PHENTSIZE = 54
_E_SHNUM = 60
# Types of segments.
_PT_LOAD = 1
_PT_DYNAMIC = 2
# Tags of entries in the dynamic segment.
_DT_NEEDED = 1
_DT_STRTAB = 5
_DT_VERNEED = 0x6FFFFFFE


@dataclass(frozen=True)
class Requirements:
    """What the dynamic loader must find to load a file."""

    # Names of shared libraries, such as ``libc.so.6``.
    libraries: frozenset[str]
    # Symbol versions, such as ``GLIBC_2.17``.
    versions: frozenset[str]


@dataclass(frozen=True)
class _Segment:
    type: int
    offset: int
    address: int
    size: int


def strip(data: bytes) -> bytes:
    """Return the file without what follows its last segment: debug data and section headers."""
    end = max(segment.offset + segment.size for segment in _read_segments(data))
    stripped = bytearray(data[:end])
    struct.pack_into("<Q", stripped, _E_SHOFF, 0)
    # The number of sections, and the index of the section that has their names.
    struct.pack_into("<HH", stripped, _E_SHNUM, 0, 0)
    return bytes(stripped)


def read_requirements(data: bytes) -> Requirements:
    """Return the libraries and symbol versions that a dynamically linked file needs."""
    segments = _read_segments(data)
    [dynamic] = [segment for segment in segments if segment.type == _PT_DYNAMIC]
    entries = list(struct.iter_unpack("<qQ", data[dynamic.offset : dynamic.offset + dynamic.size]))
    values = dict(entries)
    string_table = _find_offset(segments, values[_DT_STRTAB])

    def read_string(index: int) -> str:
        start = string_table + index
        return data[start : data.index(b"\0", start)].decode()

    libraries = frozenset(read_string(value) for tag, value in entries if tag == _DT_NEEDED)
    if _DT_VERNEED not in values:
        return Requirements(libraries, frozenset())
    indexes = _find_version_names(data, _find_offset(segments, values[_DT_VERNEED]))
    return Requirements(libraries, frozenset(map(read_string, indexes)))


def _read_segments(data: bytes) -> list[_Segment]:
    [table] = struct.unpack_from("<Q", data, _E_PHOFF)
    entry_size, count = struct.unpack_from("<HH", data, _E_PHENTSIZE)
    offsets = range(table, table + count * entry_size, entry_size)
    return [_Segment(*struct.unpack_from("<I4xQQ8xQ", data, offset)) for offset in offsets]


def _find_offset(segments: list[_Segment], address: int) -> int:
    """Return the position in the file that is loaded at a memory address."""
    [offset] = [
        segment.offset + address - segment.address
        for segment in segments
        if segment.type == _PT_LOAD and 0 <= address - segment.address < segment.size
    ]
    return offset


def _find_version_names(data: bytes, offset: int) -> Iterator[int]:
    """Yield the string table index of each needed version.

    A linked list of libraries starts at ``offset``, and each has a linked list of versions.
    """
    while True:
        count, first_version, next_library = struct.unpack_from("<2xH4xII", data, offset)
        version_offset = offset + first_version
        for _ in range(count):
            name, next_version = struct.unpack_from("<8xII", data, version_offset)
            yield name
            version_offset += next_version
        if not next_library:
            return
        offset += next_library

"""Check that the runtime's binaries load on Rocky Linux 8, the base of the master's image."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import NamedTuple

from elftools.common.utils import struct_parse
from elftools.elf.dynamic import DynamicSegment
from elftools.elf.elffile import ELFFile

ELF_MAGIC = b"\x7fELF"
# The libraries of the packages glibc and libgcc, which even a minimal image has.
SYSTEM_LIBRARIES = frozenset(
    {
        "ld-linux-x86-64.so.2",
        "libc.so.6",
        "libdl.so.2",
        "libgcc_s.so.1",
        "libm.so.6",
        "libpthread.so.0",
        "librt.so.1",
        "libutil.so.1",
    }
)
# The newest symbol versions that those libraries have on Rocky Linux 8.
NEWEST_VERSIONS = {"GLIBC": (2, 28), "GCC": (7, 0, 0)}


class Requirements(NamedTuple):
    # Names of shared libraries, such as ``libc.so.6``.
    libraries: set[str]
    # Symbol versions, such as ``GLIBC_2.17``.
    versions: set[str]


def read_requirements(data: bytes) -> Requirements:
    """Return what the dynamic loader must find to load a file."""
    elf = ELFFile(io.BytesIO(data))
    [dynamic] = [each for each in elf.iter_segments() if isinstance(each, DynamicSegment)]
    _, strings = dynamic.get_table_offset("DT_STRTAB")
    assert strings is not None

    def read_string(index: int) -> str:
        return data[strings + index : data.index(b"\0", strings + index)].decode()

    libraries = {read_string(tag["d_val"]) for tag in dynamic.iter_tags("DT_NEEDED")}
    # pyelftools lists versions only from section headers, which a stripped file does not have.
    versions = set()
    _, offset = dynamic.get_table_offset("DT_VERNEED")
    while offset:
        library = struct_parse(elf.structs.Elf_Verneed, elf.stream, offset)
        version_offset = offset + library.vn_aux
        for _ in range(library.vn_cnt):
            version = struct_parse(elf.structs.Elf_Vernaux, elf.stream, version_offset)
            versions.add(read_string(version.vna_name))
            version_offset += version.vna_next
        offset = offset + library.vn_next if library.vn_next else None
    return Requirements(libraries, versions)


def find_problems(files: Mapping[str, bytes]) -> list[str]:
    """Return what the binaries need that neither the runtime nor Rocky Linux 8 provides.

    The paths in ``files`` are relative to the runtime's directory.
    """
    problems = []
    for path, data in sorted(files.items()):
        if not data.startswith(ELF_MAGIC):
            continue
        requirements = read_requirements(data)
        for library in sorted(requirements.libraries - SYSTEM_LIBRARIES):
            # The interpreter's RPATH is lib/, and it applies to every library that it loads.
            if f"lib/{library}" not in files:
                problems.append(f"{path} needs {library}, which the runtime does not contain")
        for version in sorted(filter(_is_too_new, requirements.versions)):
            problems.append(f"{path} needs {version}, which Rocky Linux 8 does not have")
    return problems


def _is_too_new(version: str) -> bool:
    family, _, number = version.partition("_")
    if family not in NEWEST_VERSIONS:
        return False
    parts = number.split(".")
    # Versions without a number, such as GLIBC_ABI_DT_RELR, came after glibc 2.28.
    return not all(map(str.isdigit, parts)) or tuple(map(int, parts)) > NEWEST_VERSIONS[family]

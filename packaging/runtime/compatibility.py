"""Check that the runtime's binaries load on Rocky Linux 8, the base of the master's image."""

from __future__ import annotations

from collections.abc import Mapping

from runtime import elf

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


def find_problems(files: Mapping[str, bytes]) -> list[str]:
    """Return what the binaries need that neither the runtime nor Rocky Linux 8 provides.

    The paths in ``files`` are relative to the runtime's directory.
    """
    problems = []
    for path, data in sorted(files.items()):
        if not data.startswith(elf.MAGIC):
            continue
        requirements = elf.read_requirements(data)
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

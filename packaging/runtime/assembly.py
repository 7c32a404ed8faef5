"""Select the runtime's files from the pinned packages.

The result has the layout of a Python installation, so the interpreter finds its libraries
relative to itself, wherever it is unpacked. The licenses of the conda packages are in
``licenses/``, and those of the wheels are in their ``.dist-info`` directories.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from elftools.elf.elffile import ELFFile

from runtime import compatibility, conda, pins, pruning, wheels
from runtime.errors import RuntimeBuildError

INTERPRETER = "bin/python3"
STANDARD_LIBRARY = f"lib/python{pins.PYTHON_SERIES}"
SITE_PACKAGES = f"{STANDARD_LIBRARY}/site-packages"


def collect_files(cache: Path) -> dict[str, bytes]:
    """Return the content of each file of the runtime, by its path in the runtime's directory.

    Download the packages that are not in ``cache``. Raise RuntimeBuildError if that fails, or if
    a binary would not load on the master.
    """
    files = {
        path: _strip(data) if data.startswith(compatibility.ELF_MAGIC) else data
        for path, data in _read_interpreter(cache)
    }
    files.update(_read_licenses(cache))
    files.update(_read_wheels(cache))
    if problems := compatibility.find_problems(files):
        raise RuntimeBuildError("; ".join(problems))
    return files


def _strip(data: bytes) -> bytes:
    """Return a binary without what follows its last segment: debug data and section headers.

    Unlike that of ``strip``, the result does not depend on the machine or its binutils.
    """
    elf = ELFFile(io.BytesIO(data))
    end = max(segment["p_offset"] + segment["p_filesz"] for segment in elf.iter_segments())
    header = elf.header.copy()
    header.update({"e_shoff": 0, "e_shnum": 0, "e_shstrndx": 0})
    packed: bytes = elf.structs.Elf_Ehdr.build(header)
    return packed + data[len(packed) : end]


def _read_interpreter(cache: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the interpreter, its standard library and the shared libraries that they need."""
    python = conda.fetch(pins.PYTHON, cache)
    yield INTERPRETER, (python / f"bin/python{pins.PYTHON_SERIES}").read_bytes()
    for name, path in _list_files(python / STANDARD_LIBRARY):
        if not pruning.is_unused_in_standard_library(name):
            yield f"{STANDARD_LIBRARY}/{name}", path.read_bytes()
    for package, sonames in pins.SHARED_LIBRARIES.items():
        for soname in sonames:
            # In the package, this may be a symbolic link. In the runtime, it is a regular file.
            yield f"lib/{soname}", (conda.fetch(package, cache) / "lib" / soname).read_bytes()


def _read_licenses(cache: Path) -> Iterator[tuple[str, bytes]]:
    for package in pins.CONDA_PACKAGES:
        for name, path in _list_files(conda.fetch(package, cache) / "info/licenses"):
            yield f"licenses/{package.name}/{name}", path.read_bytes()


def _read_wheels(cache: Path) -> Iterator[tuple[str, bytes]]:
    for directory in wheels.fetch(pins.WHEELS, cache):
        for name, path in _list_files(directory):
            if not pruning.is_unused_in_wheel(name):
                yield f"{SITE_PACKAGES}/{name}", path.read_bytes()


def _list_files(directory: Path) -> Iterator[tuple[PurePosixPath, Path]]:
    """Yield the relative and the full path of each file below a directory."""
    for path in directory.rglob("*"):
        if path.is_file():
            yield PurePosixPath(path.relative_to(directory)), path

"""Decide which files of the standard library and of the wheels the runtime leaves out."""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import PurePosixPath

# Patterns for the names of top-level modules and directories of the standard library.
_UNUSED_MODULES = (
    # Tests and examples.
    *("test", "unittest", "doctest", "_test*", "_ctypes_test", "xx*", "_xx*", "__phello__"),
    # Tools for developers.
    *("config-*", "ensurepip", "idlelib", "lib2to3", "pydoc_data", "site-packages", "venv"),
    # User interfaces and sound.
    *("curses", "_curses*", "readline", "tkinter", "_tkinter", "turtle*", "audioop", "ossaudiodev"),
    # Databases.
    *("dbm", "sqlite3", "_sqlite3"),
    # Each of these needs another shared library. Modules such as shutil work without them.
    *("_bz2", "crypt", "_crypt", "_lzma", "nis", "_uuid"),
    *("pyexpat", "_elementtree", "xml", "xmlrpc"),
)
_UNUSED_SUFFIXES = (".pyc", ".pyi", ".orig", ".a", ".c", ".h", ".pyx", "_test.py")


def is_unused_in_standard_library(path: PurePosixPath) -> bool:
    """Return whether to leave out a file, given its path in the standard library's directory."""
    top_level = path.name if path.parts[0] == "lib-dynload" else path.parts[0]
    module = top_level.partition(".")[0]
    is_unused_module = any(fnmatchcase(module, pattern) for pattern in _UNUSED_MODULES)
    return is_unused_module or path.name.endswith(_UNUSED_SUFFIXES)


def is_unused_in_wheel(path: PurePosixPath) -> bool:
    """Return whether to leave out a file, given its path in a wheel."""
    return "tests" in path.parts or path.name.endswith(_UNUSED_SUFFIXES)

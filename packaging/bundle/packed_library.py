"""Import the library's modules from this one file, because Salt syncs each file separately.

In the archive, this is the start of the library's ``__init__.py``. ``build.py`` fills in the
sources and appends the original file. It runs on Python 3.6. All names are private, because Salt
exposes the public ones as utility functions.
"""

import importlib.machinery
import importlib.util
import os
import sys
import typing

_BUILD = "@BUILD@"
# The source of each module, by its path relative to the library.
_SOURCES: "dict[str, bytes]" = {}
_DIRECTORY = os.path.dirname(__file__)


class _Loader(importlib.machinery.SourceFileLoader):
    """Loads a packed module as if it were a file, so that Python caches its bytecode."""

    def __init__(self, name: str, source: bytes) -> None:
        # No such file exists. Python caches bytecode and source lines by this path, so it differs
        # between builds.
        filename = f"{name.partition('.')[2]}.{_BUILD}.py"
        super().__init__(name, os.path.join(_DIRECTORY, filename))
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)

    def path_stats(self, path: str) -> "dict[str, typing.Any]":
        return {"mtime": 0, "size": len(self._source)}


class _Finder:
    """Finds the packed modules, ahead of any files that an earlier release has left."""

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "importlib.machinery.ModuleSpec | None":
        package, _, module = name.partition(".")
        if package != __name__:
            return None
        stem = module.replace(".", "/")
        is_package = f"{stem}/__init__.py" in _SOURCES
        source = _SOURCES.get(f"{stem}/__init__.py" if is_package else f"{stem}.py")
        if source is None:
            return None
        loader = _Loader(name, source)
        directories = [os.path.join(_DIRECTORY, stem)] if is_package else None
        return importlib.util.spec_from_file_location(
            name, loader.path, loader=loader, submodule_search_locations=directories
        )


# Salt's loader of utility modules also runs this file, under another name.
if __name__ == "metalk8s_expand":
    sys.meta_path.insert(0, _Finder())

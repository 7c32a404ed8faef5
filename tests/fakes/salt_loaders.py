"""Shortcuts for Salt's loaders. One rendering creates dozens, which all repeat the same work."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager

import mock
from salt.loader.lazy import LazyLoader
from salt.utils import entrypoints

GRAINS = {
    "kernel": "Linux",
    "os": "Rocky",
    "os_family": "RedHat",
    "osarch": "x86_64",
    "osrelease": "8.10",
    "osmajorrelease": 8,
}


@contextmanager
def fake_machine() -> Iterator[None]:
    """Give Salt fixed grains and a default ID, for which it would otherwise run programs."""
    with (
        mock.patch("salt.loader.grains", lambda opts, *_, **__: {"id": opts.get("id"), **GRAINS}),
        mock.patch("salt.utils.network.generate_minion_id", lambda: "localhost"),
    ):
        yield


@contextmanager
def cache_module_searches() -> Iterator[None]:
    """Let loaders share their index of modules while its directories have the same files."""
    build_index = LazyLoader._refresh_file_mapping
    indexes = {}

    def reuse_index(loader):
        files = [(path, *os.listdir(path)) for path in loader.module_dirs if os.path.isdir(path)]
        key = (tuple(files), frozenset(loader.disabled), tuple(loader.static_modules))
        if key not in indexes:
            build_index(loader)
            indexes[key] = (loader.file_mapping, loader.suffix_map)
        loader.file_mapping, loader.suffix_map = map(dict, indexes[key])

    list_entry_points = functools.cache(entrypoints.iter_entry_points)
    with (
        mock.patch.object(LazyLoader, "_refresh_file_mapping", reuse_index),
        mock.patch.object(entrypoints, "iter_entry_points", list_entry_points),
    ):
        yield

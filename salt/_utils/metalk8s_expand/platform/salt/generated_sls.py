"""Store generated SLS files, and make them available to orchestrations.

They are written to the master's cache, because a wheel can be used without any ``file_roots``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.salt import cache


def store(opts: Mapping[str, Any], sls: str, source: str) -> None:
    cache.ensure_directory(opts)
    path = _locate_root(opts) / f"{sls.replace('.', '/')}.sls"
    cache.store_file(str(path.parent), path.name, source)


def build_options(opts: Mapping[str, Any], saltenv: str) -> dict[str, Any]:
    """Return the options with which a job finds the stored SLS. The saltenv's own come first."""
    file_roots = opts["file_roots"]
    # Salt falls back to __env__ only for a saltenv that has no roots of its own.
    fallback_roots = [root.replace("__env__", saltenv) for root in file_roots.get("__env__", ())]
    roots = file_roots.get(saltenv, fallback_roots)
    return {
        "file_roots": {**file_roots, saltenv: [*roots, str(_locate_root(opts))]},
        "fileserver_backend": list(dict.fromkeys([*opts["fileserver_backend"], "roots"])),
    }


def _locate_root(opts: Mapping[str, Any]) -> Path:
    return cache.locate_directory(opts) / "sls"

"""Put the ``metalk8s-expand`` command and its bash completion on the host."""

import os
from typing import Dict, List, NamedTuple, Sequence

from . import paths
from .archive import Archive
from .host import Host
from .output import print_info


class _Source(NamedTuple):
    # The path in the archive.
    name: str
    is_executable: bool


_SOURCES = {
    paths.LAUNCHER_FILE: _Source(paths.LAUNCHER, is_executable=True),
    paths.COMPLETION_FILE: _Source(paths.COMPLETION, is_executable=False),
}


def collect_digests(archive: Archive) -> Dict[str, str]:
    """Return the desired digest of each file, by its path on the host."""
    return {path: archive.digests[source.name] for path, source in _SOURCES.items()}


def list_outdated_files(host: Host, archive: Archive) -> List[str]:
    return [
        path
        for path, digest in collect_digests(archive).items()
        if host.hash_file(path) != digest
        or host.is_executable(path) != _SOURCES[path].is_executable
    ]


def write_files(host: Host, archive: Archive, outdated_files: Sequence[str]) -> None:
    for path in outdated_files:
        source = _SOURCES[path]
        print_info(f"writing {path}")
        _create_public_directory(host.resolve(os.path.dirname(path)))
        mode = 0o755 if source.is_executable else 0o644
        host.write_file(path, archive.read_file(source.name), mode)


def _create_public_directory(path: str) -> None:
    # Other packages share these directories, so the installer's strict umask must not apply.
    previous_umask = os.umask(0o022)
    try:
        os.makedirs(path, exist_ok=True)
    finally:
        os.umask(previous_umask)

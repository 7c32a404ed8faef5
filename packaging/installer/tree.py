"""Copy the release archive into the installation directory, and remove installed files.

Each installed copy of an archive is called a "tree", and has a directory named VERSION-DIGEST.
"""

import os
from typing import List, Sequence, Set

from . import paths
from .archive import Archive
from .host import Host
from .output import print_info
from .record import Record, select_unmodified


def list_files_to_copy(host: Host, archive: Archive) -> List[str]:
    """Return the archive's files that are missing from its installed copy, or differ there."""
    return [
        name
        for name, digest in sorted(archive.digests.items())
        if not _is_intact(host, archive, name, digest)
    ]


def _is_intact(host: Host, archive: Archive, name: str, digest: str) -> bool:
    path = paths.get_tree_path(archive.tree_name, name)
    if host.hash_file(path) != digest:
        return False
    return name != paths.INTERPRETER or host.is_executable(path)


def copy_tree(host: Host, archive: Archive) -> None:
    """Copy the archive's files to their directory on the host, or repair an existing copy.

    A new directory appears either complete or not at all.
    """
    tree_path = paths.get_tree_path(archive.tree_name)
    print_info(f"writing {tree_path}")
    host.remove_recursively(paths.STAGING_DIR)
    if os.path.isdir(host.resolve(tree_path)):
        # The master is using this tree, so repair it in place.
        for name in list_files_to_copy(host, archive):
            host.write_file(f"{tree_path}/{name}", archive.read_file(name), _choose_mode(name))
    else:
        names = sorted(archive.digests)
        files = ((name, archive.read_file(name), _choose_mode(name)) for name in names)
        host.write_directory(paths.STAGING_DIR, files)
        host.move(paths.STAGING_DIR, tree_path)


def _choose_mode(name: str) -> int:
    return 0o755 if name in ("install", paths.INTERPRETER) else 0o644


def remove_unmodified_files(host: Host, record: Record, candidates: Sequence[str]) -> None:
    """Remove the ``candidates`` that still have the content that the installer wrote.

    ``record`` has the digests of that content. Directories that become empty are removed too.
    """
    host.remove_files(select_unmodified(host, record, candidates))
    host.remove_recursively(paths.STAGING_DIR)

    # Consider every candidate: a killed run may have removed a file but not its directory.
    directories = _collect_parent_directories(candidates)
    for directory in sorted(directories, key=len, reverse=True):
        # Salt and the private interpreter run files directly from the installed copy, which leaves
        # bytecode there.
        host.remove_recursively(directory + "/__pycache__")
        host.remove_directory_if_empty(directory)


def _collect_parent_directories(files: Sequence[str]) -> Set[str]:
    """Return the directories below ``INSTALL_DIR`` that contain the files, except the pillar's."""
    directories = set()
    for path in files:
        parent = os.path.dirname(path)
        while parent.startswith(paths.INSTALL_DIR + "/") and parent != paths.PILLAR_LINK:
            directories.add(parent)
            parent = os.path.dirname(parent)
    return directories

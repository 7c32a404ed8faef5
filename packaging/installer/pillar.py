"""Create, migrate and remove the pillar directory in which operators declare their nodes.

The directory contains a top file and the "declaration": the pillar file that lists the nodes to add
to the cluster. Once the declaration exists, it belongs to the operator, and the installer never
overwrites it.

The directory is ``paths.PILLAR_DIR``, under /etc/metalk8s, so that MetalK8s's backup includes it.
Earlier versions use ``paths.PILLAR_LINK``, under /etc/salt. A pillar at that legacy path is moved
if possible, and replaced by a symlink.
"""

import json
import os
import re
from typing import Dict, List, Optional

from . import paths
from .errors import ExitCode, InstallError
from .host import TEMPORARY_SUFFIX, Host
from .master import Master
from .output import print_info

TOP_FILE = "top.sls"
DECLARATION_FILE = "metalk8s_expand.sls"

# Uninstalling recognizes an unedited declaration by this exact text.
EMPTY_DECLARATION = f"""\
# The nodes to add to this cluster. Every key, with its default:
# {paths.INSTALL_DIR}/<version>/pillar/metalk8s_expand.sls
metalk8s_expand:
  nodes: {{}}
"""
# Matches a generated top file, for any master ID.
_GENERATED_TOP = re.compile(r'base:\n  "[^"\n]*":\n    - metalk8s_expand\n')


def render_top_entry(master: Master) -> str:
    """Return the top file lines that give the ``metalk8s_expand`` pillar to the master alone."""
    return f"  {json.dumps(master.id)}:\n    - metalk8s_expand\n"


def find_pillar_directory(host: Host) -> str:
    """Return the directory that holds the extension's pillar files.

    That is the directory under /etc/metalk8s, unless it is missing or empty. Then it is the legacy
    path under /etc/salt, where a pillar stays if it cannot be moved.
    """
    return paths.PILLAR_DIR if host.list_directory(paths.PILLAR_DIR) else paths.PILLAR_LINK


def plan_pillar(host: Host, master: Master) -> List[str]:
    """Return a line of text for each change that is needed to set up the pillar directory."""
    changes = []
    if _should_migrate(host):
        changes.append(f"move {paths.PILLAR_LINK} to {paths.PILLAR_DIR}")
    directory = _choose_target_directory(host)
    for name in _render_missing_files(host, master, directory):
        changes.append(f"write {directory}/{name}")
    if not os.path.lexists(host.resolve(paths.PILLAR_LINK)):
        changes.append(f"link {paths.PILLAR_LINK} to {paths.PILLAR_DIR}")
    return changes


def set_up_pillar(host: Host, master: Master) -> None:
    """Create the extension's pillar directory, or complete an existing one.

    Move a pillar from the legacy path under /etc/salt if possible, write the top file and an empty
    node list if they are missing, and make the legacy path a symlink to the directory.
    """
    host.remove_recursively(paths.PILLAR_STAGING_DIR)
    if _should_migrate(host):
        _migrate(host)

    directory = _choose_target_directory(host)
    is_new = not host.list_directory(directory)
    write_directory = paths.PILLAR_STAGING_DIR if is_new else directory
    for name, text in _render_missing_files(host, master, directory).items():
        print_info(f"writing {directory}/{name}")
        host.write_file(f"{write_directory}/{name}", text.encode(), 0o600)
    if is_new:
        host.move(paths.PILLAR_STAGING_DIR, paths.PILLAR_DIR)

    if not os.path.lexists(host.resolve(paths.PILLAR_LINK)):
        os.makedirs(host.resolve(paths.INSTALL_DIR), mode=0o700, exist_ok=True)
        os.symlink(paths.PILLAR_LINK_TARGET, host.resolve(paths.PILLAR_LINK))


def list_modified_pillar_files(host: Host) -> List[str]:
    """Return the pillar files that an operator has added or edited."""
    directory = find_pillar_directory(host)
    modified = []
    for name in sorted(_hash_directory(host, directory)):
        path = f"{directory}/{name}"
        if not _is_generated(name, host.read_text(path) or ""):
            modified.append(path)
    return modified


def remove_pillar(host: Host) -> None:
    """Remove the pillar directory and its symlink."""
    host.remove_recursively(paths.PILLAR_STAGING_DIR)
    # Hide the directory before emptying it, because an empty one breaks MetalK8s's backup.
    if host.list_directory(paths.PILLAR_DIR):
        host.move(paths.PILLAR_DIR, paths.PILLAR_STAGING_DIR)
    if os.path.islink(host.resolve(paths.PILLAR_LINK)):
        os.unlink(host.resolve(paths.PILLAR_LINK))
    host.remove_recursively(paths.PILLAR_STAGING_DIR)
    host.remove_recursively(paths.PILLAR_LINK)


def _is_generated(name: str, text: str) -> bool:
    """Return whether a pillar file still has the text that the installer wrote."""
    if name == DECLARATION_FILE:
        return text == EMPTY_DECLARATION
    return bool(_GENERATED_TOP.fullmatch(text))


def _choose_target_directory(host: Host) -> str:
    """Return where to write pillar files: ``PILLAR_DIR``, unless only the legacy path has any."""
    if host.list_directory(paths.PILLAR_DIR) or not host.list_directory(paths.PILLAR_LINK):
        return paths.PILLAR_DIR
    return paths.PILLAR_LINK


def _render_missing_files(host: Host, master: Master, directory: str) -> Dict[str, str]:
    """Return the content of each pillar file that has to be written, by file name."""
    files = {}
    desired_top = "base:\n" + render_top_entry(master)
    current_top = host.read_text(f"{directory}/{TOP_FILE}")
    # After a restore on another host, the generated top file still targets the previous master.
    if current_top is None or (current_top != desired_top and _is_generated(TOP_FILE, current_top)):
        files[TOP_FILE] = desired_top
    if not host.has_file(f"{directory}/{DECLARATION_FILE}"):
        files[DECLARATION_FILE] = EMPTY_DECLARATION
    return files


def _should_migrate(host: Host) -> bool:
    """Return whether a pillar at the legacy path under /etc/salt can move to /etc/metalk8s.

    Raise InstallError if both locations hold a pillar and the two differ.
    """
    old_files = _hash_directory(host, paths.PILLAR_LINK)
    if not old_files:
        return False
    old_directory = os.path.realpath(host.resolve(paths.PILLAR_LINK))
    if old_directory == os.path.realpath(host.resolve(paths.PILLAR_DIR)):
        return False

    new_files = _hash_directory(host, paths.PILLAR_DIR)
    if new_files and new_files != old_files:
        raise InstallError(
            ExitCode.CONFLICT,
            f"there are two declarations, in {paths.PILLAR_LINK} and in {paths.PILLAR_DIR}: move "
            "the wrong one away; nothing was changed",
        )
    return _is_movable(host, paths.PILLAR_LINK)


def _is_movable(host: Host, directory: str) -> bool:
    """Return whether a directory can safely be moved under /etc/metalk8s.

    Symlinks could resolve differently there. MetalK8s's backup would also fail on a directory that
    is empty or has only hidden entries.
    """
    root = host.resolve(directory)
    if os.path.islink(root):
        return False
    for parent, subdirectories, files in os.walk(root):
        entries = subdirectories + files
        if any(os.path.islink(os.path.join(parent, entry)) for entry in entries):
            return False
        if all(entry.startswith(".") for entry in entries):
            return False
    return True


def _migrate(host: Host) -> None:
    """Move the pillar directory from its legacy path under /etc/salt to /etc/metalk8s.

    The files are copied and then deleted, because the two may be on different file systems.
    """
    print_info(f"moving {paths.PILLAR_LINK} to {paths.PILLAR_DIR}")
    if not _hash_directory(host, paths.PILLAR_DIR):
        for name in _hash_directory(host, paths.PILLAR_LINK):
            _copy_file(host, f"{paths.PILLAR_LINK}/{name}", f"{paths.PILLAR_STAGING_DIR}/{name}")
        host.move(paths.PILLAR_STAGING_DIR, paths.PILLAR_DIR)
    # Rename before deleting: after a crash, a half-deleted directory would look like a second
    # pillar that conflicts with the moved one.
    host.remove_recursively(paths.STAGING_DIR)
    host.move(paths.PILLAR_LINK, paths.STAGING_DIR)
    host.remove_recursively(paths.STAGING_DIR)


def _copy_file(host: Host, source: str, target: str) -> None:
    """Copy a file, preserving its owner and mode."""
    status = os.stat(host.resolve(source))
    host.write_file(target, host.read_bytes(source) or b"", status.st_mode & 0o777)
    os.chown(host.resolve(target), status.st_uid, status.st_gid)


def _hash_directory(host: Host, directory: str) -> Dict[str, Optional[str]]:
    """Return the digest of every file under a directory, by relative path."""
    root = host.resolve(directory)
    digests = {}
    for parent, _, names in os.walk(root):
        for name in names:
            if not name.endswith(TEMPORARY_SUFFIX):
                relative_path = os.path.relpath(os.path.join(parent, name), root)
                digests[relative_path] = host.hash_file(f"{directory}/{relative_path}")
    return digests

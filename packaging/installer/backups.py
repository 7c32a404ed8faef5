"""Refuse to replace files that were modified outside the installer, or back them up first."""

import os
from typing import Sequence

from . import paths
from .errors import ExitCode, InstallError
from .host import Host
from .options import Options
from .output import format_list, print_info


def check_overwrite_allowed(modified_files: Sequence[str], options: Options) -> None:
    """Raise InstallError if modified files would be replaced without --overwrite."""
    if modified_files and not options.overwrite:
        raise InstallError(
            ExitCode.CONFLICT,
            f"modified outside the installer: {format_list(modified_files)}",
            "nothing was changed: move these files away, or repeat the command with --overwrite, "
            f"which keeps copies in {paths.BACKUP_DIR}",
        )


def back_up_file(host: Host, path: str) -> None:
    """Copy a file to the backup directory, keeping all earlier backups."""
    data = host.read_bytes(path)
    if data is None:
        return
    backup_path = _choose_backup_path(host, path, data)
    print_info(f"backing up {path} as {backup_path}")
    host.write_file(backup_path, data, 0o600)


def _choose_backup_path(host: Host, path: str, data: bytes) -> str:
    """Return the path at which to back up the file ``path``, whose content is ``data``.

    An existing backup with the same content, such as one left by a killed installer, is reused. One
    with other content is never overwritten: a numeric suffix is added instead.
    """
    first_choice = paths.BACKUP_DIR + "/" + path.strip("/").replace("/", "+")
    candidate = first_choice
    number = 1
    while os.path.lexists(host.resolve(candidate)) and host.read_bytes(candidate) != data:
        number += 1
        candidate = f"{first_choice}.{number}"
    return candidate

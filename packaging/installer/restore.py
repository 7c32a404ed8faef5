"""Notice that the host was restored from MetalK8s's backup, and say what that means.

The backup has the pillar directory, but nothing under /etc/salt. An uninstallation looks different:
if it keeps the directory, it keeps the symlink to it too.
"""

import os

from . import paths
from .archive import Archive
from .errors import ExitCode, InstallError
from .host import Host
from .options import Options
from .pillar import TOP_FILE
from .record import Record

GUIDE = "docs/restore-bootstrap.md"


def is_restored(host: Host, record: Record) -> bool:
    """Return whether the host was restored, and no installation has succeeded since."""
    if host.has_file(paths.RESTORE_MARKER):
        return True
    has_link = os.path.lexists(host.resolve(paths.PILLAR_LINK))
    return host.has_file(f"{paths.PILLAR_DIR}/{TOP_FILE}") and not record.files and not has_link


def check_reactor(options: Options, is_restored: bool) -> None:
    """Reject --reactor on a restored host: queued requests would apply the old declaration."""
    if is_restored and options.reactor:
        raise InstallError(
            ExitCode.CONFLICT,
            f"{paths.PILLAR_DIR} seems to come from a backup, so the reactor could add a node that "
            "has been removed since: install without --reactor, check the declaration with "
            "metalk8s-expand plan, and then run install --reactor; nothing was changed",
        )


def describe(archive: Archive) -> str:
    """Return the warning that ends the installer's output."""
    return f"""
warning: this host seems to have been restored from a backup.
- The declaration is as old as the backup. expand would add nodes that have
  been removed since, and revert changes to labels and taints.
- Your settings in {paths.MASTER_D} are not in the backup. Until you redo
  them, the reactor is off, and commands use the master's own kubeconfig
  instead of a restricted one.
Guide: {paths.get_tree_path(archive.tree_name, GUIDE)}
Before any other command, run: metalk8s-expand plan"""

"""Paths on the bootstrap host. Those under /etc/salt are the same in the master's container."""

import re
from typing import Optional

SALT_DIR = "/etc/salt"
MASTER_D = SALT_DIR + "/master.d"
# Salt merges the lists in master.d in file name order. With this name, the directories from
# MetalK8s's 99-metalk8s-roots.conf come first and are never lost.
CONFIG_FILE = MASTER_D + "/zz-metalk8s-expand.conf"
# Receives the settings that an operator added to CONFIG_FILE. Salt reads it after MetalK8s's files
# and before CONFIG_FILE.
OPERATOR_SETTINGS_FILE = MASTER_D + "/zz-metalk8s-expand-settings.conf"
# A temporary configuration directory, used to try out a change before making it.
PREVIEW_DIR = SALT_DIR + "/.metalk8s-expand-preview"

# The master's container mounts /etc/salt and /var/cache/salt from the host. The extension is
# installed in the former, because a cache may be cleared.
INSTALL_DIR = SALT_DIR + "/metalk8s-expand"
RECORD_FILE = INSTALL_DIR + "/installed.json"
# Exists from the first installation on a restored host until one succeeds, so that the warning
# about the restore is not lost with an interrupted run.
RESTORE_MARKER = INSTALL_DIR + "/restored"
BACKUP_DIR = INSTALL_DIR + "/saved"
# A directory has this name while it is being built or deleted, so that it appears at or disappears
# from its real path atomically.
STAGING_DIR = INSTALL_DIR + "/.incoming"

# MetalK8s's backup covers all of /etc/metalk8s and nothing under /etc/salt.
PILLAR_DIR = "/etc/metalk8s/metalk8s-expand"
# That backup fails on an empty directory but skips hidden ones, so the pillar directory is filled
# under this hidden name and then renamed to PILLAR_DIR.
PILLAR_STAGING_DIR = "/etc/metalk8s/.metalk8s-expand"
# A symlink to PILLAR_DIR. Installations by earlier versions have the pillar directory itself here,
# and operators and their scripts rely on the path.
PILLAR_LINK = INSTALL_DIR + "/pillar"
PILLAR_LINK_TARGET = "../../metalk8s/metalk8s-expand"

# Where the master stores etcd snapshots: see docs/etcd.md.
DATA_DIR = "/var/cache/salt/metalk8s-expand"
LOCK_FILE = "/run/metalk8s-expand-install.lock"

# On Rocky Linux and RHEL, sudo does not search /usr/local.
LAUNCHER_FILE = "/usr/bin/metalk8s-expand"
COMPLETION_FILE = "/usr/share/bash-completion/completions/metalk8s-expand"

# Files that MetalK8s writes.
BOOTSTRAP_CONFIG = "/etc/metalk8s/bootstrap.yaml"
MASTER_MANIFEST = "/etc/kubernetes/manifests/salt-master.yaml"
KUBECONFIG = "/etc/kubernetes/admin.conf"

# Relative to the archive: the "pillar guard". This directory comes before the operator's pillar
# directory in pillar_roots, and its files render the operator's files and catch their errors. A
# mistake in the list of nodes therefore cannot break the rest of the master's pillar.
PILLAR_GUARD = "salt/_utils/metalk8s_expand/pillar_guard"
# Relative to the archive: the placeholders through which salt-api finds the runner's functions.
API_RUNNERS = "api"
# Relative to the archive: the sources of LAUNCHER_FILE and COMPLETION_FILE.
LAUNCHER = "command/metalk8s-expand"
COMPLETION = "command/completion.bash"
# Relative to the archive: the directory that is added to a saltenv's file_roots.
SALT_TREE = "salt"
# Only in the archive for Salt 3002: the directory that replaces SALT_TREE in saltenvs older than
# MetalK8s 134, and the private interpreter that its plugins start.
SALT_3002_TREE = "salt-3002"
INTERPRETER = "python/bin/python3"

# A "tree" is an installed copy of an archive: a directory in INSTALL_DIR named VERSION-DIGEST.
_TREE_NAME = re.compile(r"\d[0-9A-Za-z.+-]*-[0-9a-f]{12}")


def get_tree_path(tree_name: str, relative_path: str = "") -> str:
    """Return the path of an installed copy of the release archive, or of a file in that copy.

    ``tree_name`` is the name of the copy's directory, in the form VERSION-DIGEST.
    """
    return "/".join(part for part in (INSTALL_DIR, tree_name, relative_path) if part)


def find_tree_name(installed_path: str) -> Optional[str]:
    """Return the name (VERSION-DIGEST) of the installed copy of the archive that contains a file.

    Return None for a file outside any such copy, such as the master's configuration file.
    """
    match = _TREE_NAME.match(installed_path[len(INSTALL_DIR) + 1 :])
    return match.group(0) if match else None

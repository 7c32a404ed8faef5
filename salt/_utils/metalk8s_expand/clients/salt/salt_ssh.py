"""Create the files that concurrent salt-ssh processes would otherwise race to write."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

log = logging.getLogger(__name__)


def prepare_salt_ssh(opts: Mapping[str, Any]) -> None:
    """Create salt-ssh's key and the files that it sends to every host (thin, modules).

    Several salt-ssh processes would write the same files at once. A process that finds a partial
    file sends it, and the host then returns no answer.
    """
    import salt.client.ssh
    import salt.client.ssh.shell
    import salt.fileclient
    import salt.utils.thin

    own = copy.deepcopy(dict(opts))
    # With this option salt-ssh would rely on the master's maintenance process, which updates the
    # file servers for processes of the master only.
    own.pop("__fs_update", None)
    ensure_roster_file(own)
    key = Path(own.get("ssh_priv") or Path(own["pki_dir"]) / "ssh" / "salt-ssh.rsa")
    if not key.is_file():
        salt.client.ssh.shell.gen_key(str(key))
    salt.utils.thin.gen_thin(
        own["cachedir"],
        extra_mods=own.get("thin_extra_mods"),
        overwrite=own.get("regen_thin", False),
        extended_cfg=own.get("ssh_ext_alternatives"),
    )
    salt.client.ssh.mod_data(salt.fileclient.FSClient(own))


def ensure_roster_file(opts: Mapping[str, Any]) -> None:
    """Create an empty roster file if there is none.

    salt-ssh opens this file, whatever the roster, if the name of its target resolves. It fails
    without the file, which no package installs in MetalK8s's container.
    """
    path = Path(opts.get("roster_file") or Path(opts.get("config_dir", "/etc/salt")) / "roster")
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write("{}\n")
    except FileExistsError:
        return
    except OSError as error:
        log.warning("%s cannot be created, and salt-ssh may need it: %s", path, error.strerror)

"""Create the files that concurrent salt-ssh processes would otherwise race to write."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.salt_calls.ssh import build_archives, generate_key

log = logging.getLogger(__name__)


def prepare_salt_ssh(opts: Mapping[str, Any]) -> None:
    """Create salt-ssh's key and the archives that it sends to every host (thin, modules).

    Otherwise, concurrent salt-ssh processes would write them at the same time. One could then
    send a partial file, and its host would return nothing.
    """
    ssh_opts = copy.deepcopy(dict(opts))
    # With this option salt-ssh would rely on the master's maintenance process, which updates the
    # file server only for the master's own processes.
    ssh_opts.pop("__fs_update", None)
    log.debug("salt-ssh: preparing the roster file, key, thin and modules")
    ensure_roster_file(ssh_opts)
    key = Path(ssh_opts.get("ssh_priv") or Path(ssh_opts["pki_dir"]) / "ssh" / "salt-ssh.rsa")
    if not key.is_file():
        generate_key(str(key))
    build_archives(ssh_opts)


def ensure_roster_file(opts: Mapping[str, Any]) -> None:
    """Create an empty roster file if there is none.

    If the target's name resolves, salt-ssh opens this file whichever roster is selected, and
    fails if it is missing. MetalK8s's container does not include one.
    """
    path = Path(opts.get("roster_file") or Path(opts.get("config_dir", "/etc/salt")) / "roster")
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write("{}\n")
    except FileExistsError:
        return
    except OSError as error:
        log.warning("%s cannot be created, and salt-ssh may need it: %s", path, error.strerror)

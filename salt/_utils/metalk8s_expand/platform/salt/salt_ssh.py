"""Run salt-ssh, and create the files that its concurrent processes would race to write."""

from __future__ import annotations

import copy
import json
import logging
import re
import threading
import uuid
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from metalk8s_expand.platform.salt.in_process.dispatch import bind
from metalk8s_expand.platform.salt.in_process.ssh import build_archives
from metalk8s_expand.platform.ssh.process import run_program

log = logging.getLogger(__name__)

# The first call may install Python.
CALL_TIMEOUT_S = 600.0
# The hosts that a run is installing. MetalK8s's roster verifies no host key, only has hosts with a
# Node, and fails if they mount /var/tmp with noexec.
ROSTER = "metalk8s_expand_preparing"

# Each orchestration renders this SLS first. It affects only the process of that job, where it makes
# every use of salt-ssh take our roster. Overriding the argument of each state would miss nested
# orchestrations, and functions that do not pass it on.
ROSTER_SLS = "metalk8s_expand_roster"
ROSTER_SOURCE = f"""#!py
from salt.roster import Roster


def find_targets(roster, tgt, tgt_type):
    # Salt would ignore a missing roster, and connect to any host that has the target's name.
    return roster.rosters["{ROSTER}.targets"](tgt, tgt_type)


def run():
    Roster.targets = find_targets
    return {{}}
"""

_lookup_lock = threading.Lock()


class SaltSsh:
    """The master's salt-ssh."""

    def __init__(self, opts: Mapping[str, Any]) -> None:
        self._opts = opts

    def run(self, roster: str, target: str, command: Sequence[str]) -> object:
        """Run salt-ssh for one host. Return its result, or a text that says why there is none."""
        ensure_roster_file(self._opts)
        options = [f"--config-dir={Path(self._opts['conf_file']).parent}", f"--roster={roster}"]
        arguments = ["salt-ssh", *options, "--out=json", "--static", target, *command]
        try:
            result = run_program(arguments, timeout=CALL_TIMEOUT_S)
        except FileNotFoundError:
            return "the master has no salt-ssh on its PATH"
        if result.returncode is None:
            return f"salt-ssh was killed after {result.elapsed:.0f} s"
        try:
            return json.loads(result.stdout)[target]
        except (ValueError, LookupError, TypeError):
            return f"salt-ssh returned no result: {result.stdout}\n{result.stderr}"

    def create_shared_files(self) -> None:
        """Create salt-ssh's key and the archives that it sends to every host (thin, modules).

        Otherwise, concurrent salt-ssh processes would write them at the same time. One could then
        send a partial file, and its host would return nothing.

        Salt has made the write of the thin atomic (https://github.com/saltstack/salt/pull/51561),
        but as of 3008.3, ``mod_data`` still writes the modules in place.
        """
        ssh_opts = copy.deepcopy(dict(self._opts))
        # With this option salt-ssh would rely on the master's maintenance process, which updates
        # the file server only for the master's own processes.
        ssh_opts.pop("__fs_update", None)
        log.debug("salt-ssh: creating the roster file, key, thin and modules")
        ensure_roster_file(ssh_opts)
        key = Path(ssh_opts.get("ssh_priv") or Path(ssh_opts["pki_dir"]) / "ssh" / "salt-ssh.rsa")
        if not key.is_file():
            bind("salt.client.ssh.shell.gen_key")(str(key))
        build_archives(ssh_opts)

    def list_thin_directories(self, user: str) -> list[str]:
        """Return where the thin may be unpacked on a host after a login as ``user``."""
        with _lookup_lock:
            return _list_thin_directories(user)


@cache
def _list_thin_directories(user: str) -> list[str]:
    """Looking up the master's name is slow if DNS is down, so all hosts share the result."""
    master_name = bind("salt.utils.network.get_fqhostname")()
    master_hash = uuid.uuid3(uuid.NAMESPACE_DNS, master_name).hex[:6]
    # Only newer releases of Salt replace special characters in the user's name.
    spellings = {user, re.sub(r"[^\w.@-]", "_", user, flags=re.ASCII)}
    return [f"/var/tmp/.{spelling}_{master_hash}_salt" for spelling in sorted(spellings)]


def ensure_roster_file(opts: Mapping[str, Any]) -> None:
    """Create an empty roster file if there is none.

    If the target's name resolves, salt-ssh opens this file whichever roster is selected, and
    fails if it is missing. MetalK8s's container does not include one.

    See ``_expand_target``, which still does so in Salt 3008.3:
    https://github.com/saltstack/salt/blob/00a7e49c9dd3/salt/client/ssh/__init__.py
    """
    path = Path(opts.get("roster_file") or Path(opts.get("config_dir", "/etc/salt")) / "roster")
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write("{}\n")
    except FileExistsError:
        return
    except OSError as error:
        log.warning("%s cannot be created, and salt-ssh may need it: %s", path, error.strerror)

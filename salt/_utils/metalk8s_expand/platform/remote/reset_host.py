"""Inspect this host, or remove the cluster from it, and print the result as JSON.

The master pipes this script to ``python3 -`` in a single SSH call, with the modules of ``reset``
in place of their imports. Its only argument is a JSON request (see ``DEFAULT_REQUEST`` in
``reset/host.py``) with one of four modes:

* ``look`` inspects the host and changes nothing.
* ``clear`` deletes what would break the next deployment over salt-ssh.
* ``stop_api_server`` stops the API server.
* ``reset`` resets the host: it stops the cluster's services and deletes their files. A
  second call changes nothing.

The script only deletes the paths in ``PATHS``, and never enters another mount. If such a path is a
link to a directory, that directory is emptied; no other link is followed. It empties directories
that a package owns, but keeps them: the packages stay installed, so the next deployment would not
create them again.
"""

import sys

# Running as root, Python would add bytecode files to a host's installation that has none. Salt's
# processes also import this file, and they must keep caching their bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import contextlib
import json
import os

from metalk8s_expand.platform.remote.reset.api_server import stop_api_server
from metalk8s_expand.platform.remote.reset.clearing import clear_salt_leftovers
from metalk8s_expand.platform.remote.reset.host import COMMAND_TIMEOUT_S, Host, RequestRejectedError
from metalk8s_expand.platform.remote.reset.inspection import inspect_host
from metalk8s_expand.platform.remote.reset.paths import GRAINS, PATHS, THIN_DIRECTORY
from metalk8s_expand.platform.remote.reset.services import (
    LIST_MINION_UNITS,
    MINION_UNIT_PREFIX,
    SERVICE_STOP_TIMEOUT_S,
    wait_for_minion_units,
)
from metalk8s_expand.platform.remote.reset.validation import try_lock, validate_request
from metalk8s_expand.platform.remote.reset.wipe import reset

# What the master needs to know about the script.
__all__ = [
    "COMMAND_TIMEOUT_S",
    "GRAINS",
    "LIST_MINION_UNITS",
    "MARK",
    "MINION_UNIT_PREFIX",
    "PATHS",
    "SERVICE_STOP_TIMEOUT_S",
    "THIN_DIRECTORY",
]


# Prefixes the response, to distinguish it from other output of a login shell.
MARK = "metalk8s-expand-retire:"
# Serializes the calls that change this host.
LOCK_FILE = "/run/metalk8s-expand-retire.lock"

ACTIONS = {"stop_api_server": stop_api_server, "reset": reset}


def handle_request(host):
    """Do what ``host.request["mode"]`` selects.

    Return the response for the Salt master; ``removal/host_reset.py`` documents its format. The
    modes that change the host take a file lock, so that only one of them runs at a time.
    """
    mode = host.request["mode"]
    if mode == "look":
        return inspect_host(host)
    rejection = ""
    cleanup = contextlib.ExitStack()
    try:
        lock_fd = os.open(host.add_root(LOCK_FILE), os.O_RDWR | os.O_CREAT, 0o600)
        cleanup.callback(os.close, lock_fd)
        if not host.wait_until(lambda: try_lock(lock_fd), host.request["seconds"] / 2.0):
            raise RequestRejectedError("an earlier command is still running on this host")
        if mode != "stop_api_server":
            wait_for_minion_units(host)
        if mode == "clear":
            clear_salt_leftovers(host)
        else:
            validate_request(host)
            ACTIONS[mode](host)
    except RequestRejectedError as error:
        rejection = str(error)
    except OSError as error:
        if not error.filename:
            raise
        host.record_file_error(error.filename, error)
    finally:
        cleanup.close()
    return {
        "changes": host.changes,
        "left": host.left,
        "commands": host.suggested_commands,
        "failed": host.failed,
        "refused": rejection,
    }


def main(arguments):
    """Handle the JSON request in the first argument, and print the response on one line."""
    request = json.loads(arguments[0]) if arguments else {}
    response = handle_request(Host(request))
    print(MARK + json.dumps(response), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

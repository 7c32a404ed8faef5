"""Stop the etcd that a failed attempt to add this node has left behind, and move its data aside.

This script is sent over SSH, and runs on Python 3.6 with the standard library only. Its argument is
the node's etcd peer URL, which no member of the cluster may be using. It prints one line of JSON.
"""

import sys

# Do not write bytecode on the host. The Salt master also imports this file, and must keep caching
# its bytecode.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import glob
import json
import os
import subprocess
import time

# Prefixes the response, to distinguish it from other output of a login shell.
MARK = "metalk8s-expand-clear-etcd:"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
DATA_DIRECTORY = "/var/lib/etcd"
# This file is next to the manifest until the kubelet has restarted. The kubelet ignores dot files.
UNFINISHED_MARKER_NAME = ".etcd-clearing"
COMMAND_LINES_GLOB = "/proc/[0-9]*/cmdline"
PEER_URL_FLAG = "--initial-advertise-peer-urls="
RESTART_KUBELET = ("systemctl", "try-restart", "kubelet")
POLL_INTERVAL_S = 1.0
STOP_TIMEOUT_S = 45.0
COMMAND_TIMEOUT_S = 30.0


class ClearError(Exception):
    """The leftover etcd on this host cannot be stopped safely, so its data is not touched."""


class OtherMemberError(ClearError):
    """The etcd on this host has another peer URL, so it may be a live member of a cluster."""


def is_etcd_running(peer_url: str) -> bool:
    """Return whether a process on this host advertises this etcd peer URL on its command line."""
    flag = PEER_URL_FLAG + peer_url
    for path in glob.glob(COMMAND_LINES_GLOB):
        try:
            with open(path, encoding="utf-8", errors="replace") as stream:
                if flag in stream.read().split("\0"):
                    return True
        except OSError:
            continue  # The process has exited.
    return False


def has_manifest(peer_url: str) -> bool:
    """Return whether etcd's static Pod manifest exists.

    Raises OtherMemberError if the manifest has a different peer URL.
    """
    if not os.path.exists(MANIFEST):
        return False
    with open(MANIFEST, encoding="utf-8", errors="replace") as stream:
        if PEER_URL_FLAG + peer_url not in stream.read():
            raise OtherMemberError(MANIFEST + " belongs to a member with another peer URL")
    return True


def wait_for_exit(peer_url: str) -> None:
    """Wait for the kubelet to stop etcd. Raises ClearError on timeout."""
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while True:
        # The pause comes first, because the kubelet may be starting the container right now.
        time.sleep(POLL_INTERVAL_S)
        if not is_etcd_running(peer_url):
            return
        if time.monotonic() > deadline:
            raise ClearError("etcd is still running without its Pod; is the kubelet running?")


def clear(peer_url: str, changes: "list[str]") -> None:
    """Stop this host's etcd Pod, move its data to a backup directory, and restart the kubelet.

    A description of each change is appended to ``changes``, so that it survives a later failure.
    Nothing is done if there is no manifest, no data and no unfinished earlier call.
    """
    member_directory = os.path.join(DATA_DIRECTORY, "member")
    marker = os.path.join(os.path.dirname(MANIFEST), UNFINISHED_MARKER_NAME)
    has_pod = has_manifest(peer_url)
    if not (has_pod or os.path.exists(member_directory) or os.path.exists(marker)):
        return
    os.makedirs(os.path.dirname(marker), exist_ok=True)
    os.close(os.open(marker, os.O_WRONLY | os.O_CREAT, 0o600))
    if has_pod:
        os.unlink(MANIFEST)
        changes.append("removed " + MANIFEST)
    wait_for_exit(peer_url)
    if os.path.exists(member_directory):
        backup = os.path.join(DATA_DIRECTORY, "stale-" + str(int(time.time())))
        os.mkdir(backup, 0o700)
        os.rename(member_directory, os.path.join(backup, "member"))
        changes.append("moved its data to " + backup)
    # Restart the kubelet to reset its back-off. It tracks that by Pod UID, and the same manifest
    # gets the same UID.
    subprocess.run(RESTART_KUBELET, check=True, timeout=COMMAND_TIMEOUT_S, stdout=sys.stderr)
    os.unlink(marker)


def main(peer_url: str) -> None:
    changes = []  # type: list[str]
    response = {"changes": changes, "error": ""}  # type: dict[str, object]
    try:
        clear(peer_url, changes)
    except (ClearError, OSError, subprocess.SubprocessError) as error:
        response["error"] = str(error)
        response["is_other_member"] = isinstance(error, OtherMemberError)
    # The mark must start a line, even if a login script has left one unfinished.
    print("\n" + MARK + json.dumps(response))


if __name__ == "__main__":
    main(sys.argv[1])

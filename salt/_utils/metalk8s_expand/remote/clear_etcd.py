"""Clear the etcd Pod and data that a failed deployment has left on this host.

This script is sent over SSH, and runs on Python 3.6 with the standard library only. Its argument
is the peer URL of the node, at which the cluster has no member. It prints one line of JSON.
"""

import sys

# As a script, this must leave no bytecode on the host. The master imports it too, and caches.
if __name__ == "__main__":
    sys.dont_write_bytecode = True

import glob
import json
import os
import subprocess
import time

MARK = "metalk8s-expand-clear-etcd:"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
DATA_DIRECTORY = "/var/lib/etcd"
PROCESSES = "/proc/[0-9]*/cmdline"
RESTART_KUBELET = ("systemctl", "try-restart", "kubelet")
POLL_S = 1.0
STOP_TIMEOUT_S = 45.0
COMMAND_TIMEOUT_S = 30.0


class ClearError(Exception):
    """The host cannot be cleared safely."""


def is_running(peer_url: str) -> bool:
    flag = "--initial-advertise-peer-urls=" + peer_url
    for path in glob.glob(PROCESSES):
        try:
            with open(path, encoding="utf-8", errors="replace") as stream:
                if flag in stream.read().split("\0"):
                    return True
        except OSError:
            continue  # The process has exited.
    return False


def remove_manifest(peer_url: str) -> bool:
    """Remove the static Pod, and return whether there was one."""
    if not os.path.exists(MANIFEST):
        return False
    with open(MANIFEST, encoding="utf-8", errors="replace") as stream:
        if "--initial-advertise-peer-urls=" + peer_url not in stream.read():
            raise ClearError(MANIFEST + " belongs to a member with another peer URL")
    os.unlink(MANIFEST)
    return True


def wait_for_exit(peer_url: str) -> None:
    deadline = time.monotonic() + STOP_TIMEOUT_S
    while True:
        # The pause comes first, because the kubelet may be starting the container right now.
        time.sleep(POLL_S)
        if not is_running(peer_url):
            return
        if time.monotonic() > deadline:
            raise ClearError("etcd is still running without its Pod; is the kubelet running?")


def clear(peer_url: str) -> "list[str]":
    """Stop etcd and move its data aside. Return the changes."""
    changes = []
    if remove_manifest(peer_url):
        changes.append("removed " + MANIFEST)
    data = os.path.join(DATA_DIRECTORY, "member")
    if not changes and not os.path.exists(data):
        return []
    wait_for_exit(peer_url)
    if os.path.exists(data):
        stale = os.path.join(DATA_DIRECTORY, "stale-" + str(int(time.time())))
        os.mkdir(stale, 0o700)
        os.rename(data, os.path.join(stale, "member"))
        changes.append("moved its data to " + stale)
    # The same manifest gets the same Pod UID, and the kubelet remembers the back-off by that UID.
    subprocess.run(RESTART_KUBELET, check=True, timeout=COMMAND_TIMEOUT_S, stdout=sys.stderr)
    return changes


def main(peer_url: str) -> None:
    try:
        response = {"changes": clear(peer_url), "error": ""}
    except (ClearError, OSError, subprocess.SubprocessError) as error:
        response = {"changes": [], "error": str(error)}
    print(MARK + json.dumps(response))


if __name__ == "__main__":
    main(sys.argv[1])

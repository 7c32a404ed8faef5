"""Observe the old and the new node of a replacement, without using the extension."""

from __future__ import annotations

from tests.chaos import lab_hosts
from tests.chaos.cases import Replacement

# A reset of the host deletes this file, and the next deployment generates a different one.
MINION_KEY = "/etc/salt/pki/minion/minion.pub"
LIST_LEFTOVERS = (
    f"ls -d {MINION_KEY} /etc/kubernetes/pki /var/lib/etcd/member;"
    " pgrep --list-name 'kubelet|etcd|kube-apiserver'; true"
)


def read_identity(replacement: Replacement) -> dict[str, str]:
    """Return what a removal of the new node would destroy. A value is empty if it does not exist."""
    uid = lab_hosts.kubectl(
        "get", "node", replacement.new, "--ignore-not-found", "--output=jsonpath={.metadata.uid}"
    )
    key = lab_hosts.shell(replacement.host, f"test ! -s {MINION_KEY} || cksum <{MINION_KEY}")
    return {"Node UID": uid, "minion key": key.strip()}


def check_old_host(replacement: Replacement) -> list[str]:
    """Return a problem for each file or process of the cluster that is left on the old host."""
    if replacement.is_reinstalled:
        return []
    leftovers = lab_hosts.shell(replacement.old, LIST_LEFTOVERS).splitlines()
    return [f"the old host still has {leftover}" for leftover in leftovers]

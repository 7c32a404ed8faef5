"""Reject a request that must not change this host."""

import fcntl
import os

from metalk8s_expand.platform.remote.reset.files import (
    describe_shared_links,
    expand_paths,
    find_cluster_paths,
)
from metalk8s_expand.platform.remote.reset.host import Host, RequestRejectedError
from metalk8s_expand.platform.remote.reset.inspection import (
    compute_identity,
    read_node_names,
    read_server_addresses,
)
from metalk8s_expand.platform.remote.reset.paths import CA_KEY, MASTER_KEY

# Holds the epoch of the newest run that has changed this host; see ``advance_epoch``. The reset
# keeps this file, because a reset host must also reject jobs from an older run.
EPOCH_FILE = "/etc/metalk8s/expand-epoch"
EPOCH_LOCK_TIMEOUT_S = 5


def validate_request(host):
    """Raise RequestRejectedError unless the Salt master's request may change this host.

    The request is rejected if the host has the CA's private key, if it is a different node or
    belongs to another cluster, if a reset would delete foreign files behind a link, or if a command
    that started later on the master has already changed it. To detect that last case, the sequence
    number of an accepted request is stored on the host; see ``advance_epoch``.
    """
    node = host.request["node"]
    if host.exists(CA_KEY):
        raise RequestRejectedError(
            f"{CA_KEY} exists: this host is the bootstrap node, which is never removed"
        )

    validate_node_name(host)
    names = read_node_names(host)

    requesting_key = "".join(host.request["master_key"].split())
    trusted_key = "".join(host.read(MASTER_KEY).split())
    if requesting_key and trusted_key and requesting_key != trusted_key:
        raise RequestRejectedError(
            "the minion here has another Salt master: this host belongs to another cluster"
        )

    identity = host.request["identity"]
    if identity and identity != compute_identity(host):
        raise RequestRejectedError("this host's identity has changed since it was inspected")
    if names and requesting_key and not (trusted_key or identity):
        raise RequestRejectedError("nothing shows that this host belongs to this cluster")

    if not names and not (identity and read_server_addresses(host)):
        cluster_paths = find_cluster_paths(host)
        if cluster_paths:
            raise RequestRejectedError(
                f"this host does not report the name {node}, but it holds {cluster_paths[0]}"
            )
    shared_links = describe_shared_links(host, expand_paths(host, bool(names)))
    if shared_links:
        raise RequestRejectedError("; ".join(shared_links))
    advance_epoch(host)


def validate_node_name(host: Host) -> None:
    node = host.request["node"]
    names = read_node_names(host)
    if names and names != [node]:
        raise RequestRejectedError(f"this host is {' and '.join(names)}, not {node}")


def advance_epoch(host):
    """Store the request's epoch on this host, or raise RequestRejectedError if it is outdated.

    The epoch is a fencing token: a number that grows with each run that takes the cluster-wide
    lock. Comparing it keeps a run that has lost the lock from changing a host after a newer run
    has. ``host/fence.py`` does the same for minion jobs. A manual call has no epoch, and is
    accepted.
    """
    epoch = host.request["epoch"]
    if epoch is None:
        return
    path = host.add_root(EPOCH_FILE)
    os.makedirs(os.path.dirname(path), mode=0o755, exist_ok=True)
    directory_fd = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not host.wait_until(lambda: try_lock(directory_fd), EPOCH_LOCK_TIMEOUT_S):
            raise RequestRejectedError(
                f"another process has locked {EPOCH_FILE} for {EPOCH_LOCK_TIMEOUT_S} s"
            )
        stored_epoch = host.read(EPOCH_FILE)
        if stored_epoch and not (stored_epoch.isdigit() and int(stored_epoch) <= epoch):
            raise RequestRejectedError(
                f"this run has the epoch {epoch}, but a run with the epoch {stored_epoch[:40]}"
                " has already changed this host"
            )
        if stored_epoch != str(epoch):
            write_private_file(path, f"{epoch}\n")
            os.fsync(directory_fd)
    finally:
        os.close(directory_fd)


def try_lock(descriptor):
    """Try to take an exclusive lock without blocking, and return whether that worked."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def write_private_file(path, content):
    """Atomically write a file that only root can read."""
    temporary = os.path.join(os.path.dirname(path), f".{os.path.basename(path)}.new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as stream:
        os.fchmod(descriptor, 0o600)
        stream.write(content)
        stream.flush()
        os.fsync(descriptor)
    os.replace(temporary, path)

"""Report which node this host is, and which parts of it are present. Nothing is changed."""

import hashlib
import ipaddress
import json
import os
import re

from metalk8s_expand.platform.remote.reset.files import (
    describe_shared_links,
    expand_paths,
    find_cluster_paths,
    locate,
    resolve_pod_mount_parents,
)
from metalk8s_expand.platform.remote.reset.host import Host, read_mount_points
from metalk8s_expand.platform.remote.reset.paths import (
    API_SERVER_MANIFEST,
    CA_KEY,
    KUBELET_FLAGS,
    KUBELET_UNIT,
    MASTER_KEY,
    MINION_CONFIG,
    MINION_CONFIG_DIRECTORY,
    MINION_ID,
    REPOSITORY_FILES,
    SALT_SSH_DIRECTORIES,
    THIN_DIRECTORY,
)
from metalk8s_expand.platform.remote.reset.services import (
    API_SERVER_PORT,
    SERVICES,
    is_listening,
    is_running_or_enabled,
    list_containers,
)

# A reset cannot succeed unless it can write to these.
WRITTEN_DIRECTORIES = ("/etc", "/run", "/var/lib/kubelet", "/var/lib/etcd")


def inspect_host(host):
    """Return the identity of this host, and which parts of a node are present on it."""
    names = read_node_names(host)
    return {
        "uid": os.geteuid(),
        "addresses": [str(address) for address in read_addresses(host)],
        "read_only": [path for path in WRITTEN_DIRECTORIES if is_read_only(host, path)],
        "machine_id": host.read("/etc/machine-id"),
        "names": names,
        "master_key": host.read(MASTER_KEY),
        "authority": host.exists(CA_KEY),
        "api_server": host.exists(API_SERVER_MANIFEST) or is_listening(host, API_SERVER_PORT),
        "services": [name for name in SERVICES if is_running_or_enabled(host, name)],
        "traces": find_cluster_paths(host),
        "containers": len(list_containers(host)),
        "servers": read_server_addresses(host),
        "identity": compute_identity(host),
        "salt_ssh": find_salt_ssh_directories(host),
        "kept": predict_kept_data(host),
        "shared_links": describe_shared_links(host, expand_paths(host, bool(names))),
    }


def is_read_only(host: Host, path: str) -> bool:
    """Return whether a path is on a read-only filesystem, as it may be after a disk error."""
    try:
        return bool(os.statvfs(host.add_root(path)).f_flag & os.ST_RDONLY)
    except OSError:
        return False


def find_salt_ssh_directories(host):
    """Return the directories of salt-ssh that a reset deletes.

    A host without a node name may not be ours, so those of other users and masters stay there.
    """
    paths = host.glob(SALT_SSH_DIRECTORIES)
    if not read_node_names(host):
        paths = [path for path in paths if path in host.request["thin_directories"]]
    return paths + host.glob(THIN_DIRECTORY)


def compute_identity(host):
    """Return a hash of the facts from which the master decides whether this host is its own."""
    facts = [
        host.read("/etc/machine-id"),
        host.read(MASTER_KEY),
        read_node_names(host),
        read_server_addresses(host),
    ]
    return hashlib.sha256(json.dumps(facts).encode()).hexdigest()


def read_minion_option(host, name):
    """Return the value of a scalar option in the minion's configuration, or an empty string."""
    paths = [MINION_CONFIG, *host.glob(MINION_CONFIG_DIRECTORY + "/*.conf")]
    config = "\n".join(host.read(path) for path in paths)
    values = re.findall(rf"^{name}:\s*[\"']?([^\s\"'#]+)", config, re.M)
    return values[-1] if values else ""


def read_server_addresses(host):
    """Return the address of the minion's master, or else those of MetalK8s's repositories."""
    master = read_minion_option(host, "master")
    if master:
        return [master]
    repositories = "\n".join(host.read(path) for path in host.glob(REPOSITORY_FILES))
    return sorted(set(re.findall(r"^baseurl\s*=\s*https?://([^\s:/]+)", repositories, re.M)))


def read_node_names(host):
    """Return the kubelet's node name and the minion ID, without duplicates."""
    kubelet_flags = host.read(KUBELET_UNIT) + "\n" + host.read(KUBELET_FLAGS)
    names = set(re.findall(r"--hostname-override[= ]([^\s\"'\\]+)", kubelet_flags))

    minion_id = read_minion_option(host, "id") or host.read(MINION_ID)
    if minion_id:
        names.add(minion_id)
    return sorted(names)


def predict_kept_data(host):
    """Describe the mounts that a reset would leave in place."""
    mounts = read_mount_points(host)
    pod_parents = resolve_pod_mount_parents(host)
    other_mounts = sorted(point for point in mounts if not point.startswith(pod_parents))
    kept = []
    for path in expand_paths(host, include_ambiguous=True):
        prefix = locate(host, path, mounts)[0] + "/"
        kept += [f"the mount {point}" for point in other_mounts if point.startswith(prefix)]
    return kept


def read_addresses(host, *selector):
    """Return the global IP addresses of all interfaces, or of the selected ones."""
    output = host.read_output("ip", "-oneline", "address", "show", *selector, "scope", "global")
    addresses = re.findall(r" inet6? ([0-9a-fA-F.:]+)/", output)
    return [ipaddress.ip_address(address) for address in addresses]

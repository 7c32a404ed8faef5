"""Reset the host: stop the cluster's services, and delete their files."""

import contextlib
import os
import re

from metalk8s_expand.platform.remote.reset.clearing import remove_os_grains
from metalk8s_expand.platform.remote.reset.files import (
    delete_path,
    expand_paths,
    find_cluster_paths,
    find_missing_mount,
    is_directory_link,
    resolve_pod_mount_parents,
)
from metalk8s_expand.platform.remote.reset.host import (
    Host,
    ensure_root,
    format_count,
    kill_all,
    read_inode,
    read_lines,
    read_network_namespace,
    replace_lines,
    truncate_output,
    unescape_mount_path,
)
from metalk8s_expand.platform.remote.reset.inspection import (
    find_salt_ssh_directories,
    read_minion_option,
    read_node_names,
)
from metalk8s_expand.platform.remote.reset.network import (
    read_pod_networks,
    remove_iptables_rules,
    remove_pod_network,
    remove_tunnel_addresses,
)
from metalk8s_expand.platform.remote.reset.paths import (
    ARCHIVE_MOUNTS,
    BACKUPS,
    CALICO_CONFIG,
    ETCD_CONFIG_DIRECTORY,
    ETCD_DATA,
    ETCD_SUBDIRECTORIES,
    FLANNEL_SUBNET_FILE,
    FSTAB,
    GRAINS,
    IDENTITY_FILES,
    MANIFESTS,
    MINION_LOG,
    MINION_LOGS,
    MOUNT_RECORD_NAME,
    NETNS_PATTERN,
    REGISTRY_CONFIG,
    SHARED_DIRECTORIES,
    SOS_REPORTS,
)
from metalk8s_expand.platform.remote.reset.services import (
    IMAGE_CACHE_UNITS,
    SERVICES,
    is_running_or_enabled,
    list_containers,
    qualify_unit,
    stop_containers,
    stop_service,
)

# At these console levels, systemd's journal and syslog get the same lines.
VERBOSE_LOG_LEVELS = ("info", "profile", "debug", "trace", "garbage", "all")
# The packages that MetalK8s installs, and whose versions it locks.
PACKAGES = (
    "containerd",
    "containerd-image-preload",
    "containerd.io",
    "cri-tools",
    "imagecachectl",
    "kubectl",
    "kubelet",
    "metalk8s-sosreport",
    "runc",
    "salt",
    "salt-minion",
)
VERSION_LOCK_FILES = ("/etc/dnf/plugins/versionlock.list", "/etc/yum/pluginconf.d/versionlock.list")
# kubelet-0:1.34.7-150500.1.1.* for dnf, 0:kubelet-1.34.7-150500.1.1.* for yum.
VERSION_LOCK_PATTERN = re.compile(
    r"^(?:\d+:)?({})-(?:\d+:)?\d[^-\s]*-[^-\s]+\s*$".format("|".join(map(re.escape, PACKAGES)))
)
KILL_TIMEOUT_S = 20


def reset(host):
    """Stop the cluster's services and containers on this host, and remove its network and files.

    The order ensures that nothing still running can restart what was already stopped. The outcome
    is recorded in ``host.changes``, ``host.left`` and ``host.failed``.
    """
    # Read these first, because they come from files that the reset removes.
    networks = read_pod_networks(host)
    uses_calico = host.exists(CALICO_CONFIG)
    is_node = bool(read_node_names(host))

    missing_mount = find_missing_mount(
        host, ETCD_DATA, ETCD_CONFIG_DIRECTORY + "/" + MOUNT_RECORD_NAME
    )
    if missing_mount:
        host.left.append(
            f"{missing_mount} is not mounted: the disk that belongs there may hold the data of the"
            " removed etcd member. Before the node is added again, mount it and empty it, or remove"
            " it from /etc/fstab"
        )
    if not is_node and host.exists(BACKUPS):
        host.left.append(f"{BACKUPS}, because this host has no node name; backups hold the CA keys")

    for path in find_salt_ssh_directories(host):
        delete_path(host, path)
    if not is_node and not has_cluster_parts(host):
        # Any Pods and firewall rules on this host belong to something else.
        return
    if not stop_cluster(host):
        return
    unmount_pod_mounts(host)
    if is_node:
        remove_archive_mounts(host)
    report_remaining_logs(host, is_node)

    remove_pod_network(host, networks)
    if uses_calico:
        remove_tunnel_addresses(host, networks)
    remove_iptables_rules(host)

    remove_version_locks(host)
    remove_grains(host)
    remove_os_grains(host)
    delete_cluster_files(host, include_ambiguous=is_node)
    report_remaining_packages(host)


def has_cluster_parts(host):
    """Return whether this host has any of a node's services, files or containers."""
    has_services = any(is_running_or_enabled(host, name) for name in SERVICES)
    return bool(has_services or find_cluster_paths(host) or list_containers(host))


def stop_cluster(host):
    """Stop the cluster's services and processes, and return whether all of them have stopped."""
    earlier_failures = len(host.failed)
    for name in IMAGE_CACHE_UNITS:
        stop_service(host, name)
    stop_service(host, "kubelet")
    if len(host.failed) > earlier_failures:
        return False
    remove_static_pod_manifests(host)
    stop_containers(host)
    for name in SERVICES[1:]:
        stop_service(host, name)
    kill_cluster_processes(host)
    return len(host.failed) == earlier_failures


def remove_static_pod_manifests(host):
    for path in host.glob(MANIFESTS + "/*"):
        if os.path.isfile(host.add_root(path)):
            os.unlink(host.add_root(path))
            host.changes.append("removed " + path)


def is_cluster_process(cgroups, command_line):
    """Return whether a process belongs to a Pod, a containerd shim or a node's systemd service.

    The services, such as the kubelet, are included because their child processes can outlive them.
    """
    program, _, _ = command_line.partition(" ")
    if "containerd-shim" in program and "k8s.io" in command_line:
        return True
    return "kubepods" in cgroups or any(f"/{name}.service" in cgroups for name in SERVICES)


def kill_cluster_processes(host):
    """Kill the cluster's processes that outlived the runtime or were never known to it."""
    pids = host.find_processes(is_cluster_process)
    if not pids:
        return
    kill_all(pids)

    def kill_remaining():
        kill_all(host.find_processes(is_cluster_process))
        return not host.find_processes(is_cluster_process)

    if host.wait_until(kill_remaining, KILL_TIMEOUT_S):
        host.changes.append("killed " + format_count(len(pids), "process", "processes"))
    else:
        survivors = host.find_processes(is_cluster_process)
        host.failed.append(
            f"these processes did not exit after SIGKILL: {survivors}; reboot the host, and run the"
            " same command again"
        )


def unmount_pod_mounts(host):
    """Unmount what the kubelet and the runtime have mounted, deepest first.

    The data of those mounts is stored elsewhere, and is kept.
    """
    parents = resolve_pod_mount_parents(host)
    used_namespaces = {read_network_namespace(host, pid) for pid in host.list_pids()}
    used_namespaces.discard(None)
    points = []
    for point in host.list_mounts():
        is_unused_namespace = (
            NETNS_PATTERN.fullmatch(point)
            and read_inode(host.add_root(point)) not in used_namespaces
        )
        if is_unused_namespace or ensure_root(host, point).startswith(parents):
            points.append(point)

    for point in sorted(points, key=len, reverse=True):
        if unmount(host, point) and NETNS_PATTERN.fullmatch(point):
            with contextlib.suppress(OSError):
                os.unlink(host.add_root(point))
    if points:
        host.changes.append("unmounted " + format_count(len(points), "file system"))


def unmount(host: Host, point: str) -> bool:
    """Unmount a file system, even if it is busy. Record a failure, and return False then."""
    # Without --no-canonicalize, umount would stat the path and hang if a server is gone.
    code, output = host.run("umount", "--no-canonicalize", point)
    if code:
        code, output = host.run("umount", "--no-canonicalize", "--lazy", point)
    if code and point in host.list_mounts():
        host.failed.append(f"{point} is still mounted: {truncate_output(output)}")
        return False
    return True


def remove_archive_mounts(host: Host) -> None:
    """Unmount the ISOs of a copy of the registry, and remove them from fstab. The files stay."""
    remaining_lines = []
    removed = []
    for line in read_lines(host, FSTAB):
        point = parse_archive_mount(host, line)
        if point and unmount(host, point):
            removed.append(point)
        else:
            remaining_lines.append(line)
    if removed and replace_lines(host, FSTAB, remaining_lines):
        host.changes.append(f"unmounted and removed from {FSTAB}: {', '.join(removed)}")


def parse_archive_mount(host: Host, line: str) -> str:
    """Return the mount point in a line of fstab if MetalK8s has added it, or an empty string."""
    fields = line.split()
    if fields[2:3] != ["iso9660"] or fields[0].startswith("#"):
        return ""
    point = unescape_mount_path(fields[1]).rstrip("/")
    parent, name = os.path.split(point)
    # Other products mount their ISOs there too.
    is_solution = host.exists(f"{REGISTRY_CONFIG}/conf.d/{name}-registry-config.inc")
    is_archive = parent == ARCHIVE_MOUNTS and (is_solution or name.startswith("metalk8s-"))
    return point if is_archive else ""


def remove_version_locks(host):
    """Remove the dnf and yum version locks of the cluster's packages, and their comments."""
    for path in VERSION_LOCK_FILES:
        remaining_lines = []
        packages = []
        for line in read_lines(host, path):
            match = VERSION_LOCK_PATTERN.match(line)
            if not match:
                remaining_lines.append(line)
                continue
            packages.append(match.group(1))
            while remaining_lines and remaining_lines[-1].startswith("# Added lock"):
                remaining_lines.pop()
        if packages and replace_lines(host, path, remaining_lines):
            host.changes.append("unlocked the versions of " + ", ".join(sorted(packages)))


def remove_grains(host):
    """Remove the ``metalk8s`` block from Salt's grains file, and keep all other grains."""
    lines = read_lines(host, GRAINS)
    remaining_lines = []
    is_in_block = False
    for line in lines:
        if line.startswith("metalk8s:"):
            is_in_block = True
        elif not line.startswith((" ", "\n")):
            is_in_block = False
        if not is_in_block:
            remaining_lines.append(line)
    if remaining_lines != lines and replace_lines(host, GRAINS, remaining_lines):
        host.changes.append("removed the grains metalk8s from " + GRAINS)


def report_remaining_packages(host):
    """Tell the operator which of the cluster's packages stay installed."""
    output = host.read_output("rpm", "--query", "--all", "--queryformat", "%{NAME}\\n", *PACKAGES)
    installed = {line for line in output.splitlines() if line in PACKAGES}
    if installed:
        names = " ".join(sorted(installed))
        command = f"dnf remove {names}"
        host.left.append(f"the packages {names}; to remove them: {command}")
        host.suggested_commands.append(command)


def report_remaining_logs(host: Host, is_node: bool) -> None:
    """Name the copies of the minion's log that are not ours to delete."""
    copies = host.glob(SOS_REPORTS)
    if not is_node:
        copies += [path for pattern in MINION_LOGS for path in host.glob(pattern)]
    log_file = read_minion_option(host, "log_file") or MINION_LOG
    if os.path.islink(host.add_root(log_file)):
        log_file = host.strip_root(os.path.realpath(host.add_root(log_file)))
    if log_file != MINION_LOG:
        copies.append(log_file)
    if read_minion_option(host, "log_level") in VERBOSE_LOG_LEVELS:
        copies.append("the journal and syslog")
    if copies:
        host.left.append(
            f"the minion's log in {', '.join(copies)}; it may hold the keys of renewed kubeconfigs"
        )


def delete_cluster_files(host, include_ambiguous: bool):
    """Delete the cluster's files (``PATHS``), and reload systemd if they include unit files.

    ``include_ambiguous`` includes the paths that a host may have without ever having been a node.
    After any failure, the files that identify the node are kept, so that a retry recognizes it.
    """
    paths = expand_paths(host, include_ambiguous)
    has_units = any(path.startswith("/etc/systemd/") and host.exists(path) for path in paths)
    for path in paths:
        if host.failed and is_needed_for_retry(host, path):
            continue
        delete_path(host, path)
    for path in SHARED_DIRECTORIES:
        with contextlib.suppress(OSError):
            os.rmdir(host.add_root(path))
    if has_units:
        units = [qualify_unit(name) for name in SERVICES + IMAGE_CACHE_UNITS]
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "reset-failed", *units)


def is_needed_for_retry(host, path):
    """Return whether to keep a path after deleting others has failed, so that a retry can finish.

    That applies to the files that identify the node, its Pod network or its Solutions.
    """
    if path in (
        *IDENTITY_FILES,
        REGISTRY_CONFIG,
        CALICO_CONFIG,
        os.path.dirname(FLANNEL_SUBNET_FILE),
    ):
        return True
    # Without such a link, a retry would not find its target.
    return any(
        link.startswith(path + "/") and is_directory_link(host, link)
        for link in ETCD_SUBDIRECTORIES
    )

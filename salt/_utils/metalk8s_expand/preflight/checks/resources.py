"""Checks that the host is large and fast enough for the roles of its node."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.config.thresholds import get_largest
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    WARNING,
    CheckContext,
    CheckFailure,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

CONTAINERD = "/var/lib/containerd"
KUBELET = "/var/lib/kubelet"
ETCD = "/var/lib/etcd"
DATA_DIRECTORIES = (CONTAINERD, KUBELET, ETCD)
# The megabytes and inodes that the standalone deployment writes below other directories.
STANDALONE_FOOTPRINT = {
    "/etc": (10, 200),
    # Salt and the CNI plugins.
    "/opt": (250, 12_000),
    # containerd, the kubelet and the clients.
    "/usr/local": (350, 200),
    # Archives are unpacked here before they are moved, and images wait here for their import.
    "/var/cache": (300, 12_000),
    "/var/log": (100, 200),
    # salt-ssh unpacks itself here.
    "/var/tmp": (50, 3_000),
}
# The same for MetalK8s. These are low estimates, since its packages change with every release.
METALK8S_FOOTPRINT = {
    "/etc": (10, 200),
    # Calico's CNI plugins, and Salt since MetalK8s 134.
    "/opt": (250, 12_000),
    "/usr": (400, 5_000),
    # The metadata and the downloads of dnf.
    "/var/cache": (300, 1_000),
    # The RPM database, backups and the image cache.
    "/var/lib": (200, 200),
    "/var/log": (100, 200),
    "/var/tmp": (50, 3_000),
}
DIRECTORIES = tuple(dict.fromkeys((*DATA_DIRECTORIES, *STANDALONE_FOOTPRINT, *METALK8S_FOOTPRINT)))
GOOD_FILESYSTEMS = ("ext4", "xfs", "btrfs", "zfs", "f2fs", "ext3")
# The runtime unpacks images into overlays, which work neither on another overlay nor on a network
# file system. A reboot clears what is in memory.
BAD_FILESYSTEMS = (
    "overlay", "aufs", "ecryptfs", "tmpfs", "ramfs", "vfat", "exfat", "ntfs", "squashfs", "iso9660",
    "nfs", "nfs4", "cifs", "smb3", "ceph", "9p", "afs", "virtiofs", "gfs2", "ocfs2",
)  # fmt: skip
# The checks that report why no file can be written.
WRITE_CAUSES = {
    "ENOSPC": ("disk",),
    "EROFS": ("filesystem",),
    "EACCES": ("privilege",),
    "EPERM": ("privilege",),
}


@check(CheckName.CPU)
def check_cpu(host: CheckContext) -> CheckFailure | None:
    """Check that the host has enough CPUs for the node's roles."""
    cpus, wanted = host.fact("cpus"), get_largest(host.thresholds.cpus, host.node.roles)
    if cpus >= wanted:
        return None
    return CheckFailure(
        f"{cpus}", f"{wanted}", "use a larger host, or lower preflight:thresholds:cpus"
    )


@check(CheckName.MEMORY)
def check_memory(host: CheckContext) -> CheckFailure | None:
    """Check that the host has enough memory for the node's roles."""
    size, wanted = host.fact("memory_mb"), get_largest(host.thresholds.memory_mb, host.node.roles)
    if size >= wanted:
        return None
    return CheckFailure(
        f"{size} MB", f"{wanted} MB", "use a larger host, or lower preflight:thresholds:memory_mb"
    )


@check(CheckName.DISK)
def check_disk(host: CheckContext) -> CheckFailure | None:
    """Check that every file system that the deployment writes to has enough free space and inodes.

    The thresholds apply to the file systems of images, Pods and etcd. The others need room for
    the software that the deployment installs.
    """
    directories = _get_reported_directories(host)
    paths_by_mount: dict[str, list[str]] = {}
    for path, directory in directories.items():
        paths_by_mount.setdefault(directory["mount"], []).append(path)
    shortages, needs, unmeasured = [], [], []
    severity = WARNING
    for mount, paths in paths_by_mount.items():
        megabytes, inodes = _compute_need(host, paths)
        shortage = _find_shortage({path: directories[path] for path in paths}, megabytes, inodes)
        if shortage:
            shortages.append(shortage)
            needs.append(f"{megabytes} MB and {inodes} inodes at {mount}")
            # An earlier run may have used the space for the very software that needs it.
            if paths[0] in DATA_DIRECTORIES or not host.is_resumed:
                severity = ERROR
        elif any(directories[path].get("free_mb") is None for path in paths):
            unmeasured.append(mount)
    if shortages:
        remedy = (
            "free disk space; for images, Pods and etcd you can also lower"
            " preflight:thresholds:disk_mb and disk_inodes"
        )
        return CheckFailure("; ".join(shortages), "; ".join(needs), remedy, severity)
    _require_directories(host)
    if unmeasured:
        raise UnknownFactError(
            f"the free space at {', '.join(unmeasured)} was not measured",
            f"df {shlex.join(unmeasured)}",
            ("filesystem",),
        )
    return None


def _find_shortage(
    directories: Mapping[str, Mapping[str, Any]], megabytes: int, inodes: int
) -> str | None:
    """Describe the first directory of one file system that lacks space or inodes."""
    for path, directory in directories.items():
        free = directory.get("free_mb")
        if free is not None and free < megabytes:
            return f"{free} MB free at {directory['mount']} for {path}"
        free_inodes = directory.get("free_inodes")
        if free_inodes is not None and free_inodes < inodes:
            return f"{free_inodes} inodes free at {directory['mount']} for {path}"
    return None


def _compute_need(host: CheckContext, paths: Sequence[str]) -> tuple[int, int]:
    """Return the megabytes and inodes that a file system with these directories needs."""
    footprint = _get_footprint(host)
    megabytes = sum(footprint[path][0] for path in paths if path in footprint)
    inodes = sum(footprint[path][1] for path in paths if path in footprint)
    if any(path in DATA_DIRECTORIES for path in paths):
        # The thresholds include the software, and an operator may lower them on a deployed host.
        if host.is_resumed:
            megabytes = inodes = 0
        megabytes = max(megabytes, get_largest(host.thresholds.disk_mb, host.node.roles))
        inodes = max(inodes, host.thresholds.disk_inodes)
    return megabytes, inodes


@check(CheckName.FILESYSTEM)
def check_filesystem(host: CheckContext) -> CheckFailure | None:
    """Check that the container runtime can unpack images, that etcd keeps what it has acknowledged,
    and that the directories are writable.
    """
    directories = _get_reported_directories(host)
    read_only = [item["mount"] for item in directories.values() if item["read_only"]]
    if read_only:
        return CheckFailure(
            f"read-only: {', '.join(dict.fromkeys(read_only))}",
            "writable",
            "check dmesg and /etc/fstab",
        )
    _require_directories(host)
    runtime = directories[CONTAINERD]
    if host.node.is_etcd and _is_unfit(directories[ETCD]["type"]):
        # This file system forgets or delays what etcd has acknowledged. An overlay is as good as
        # the disk below it, which the host does not report.
        return CheckFailure(
            f"{directories[ETCD]['type']} at {directories[ETCD]['mount']}",
            f"a local disk with ext4 or XFS below {ETCD}",
            f"mount a local disk at {ETCD}",
            WARNING if directories[ETCD]["type"] == "overlay" else ERROR,
        )
    kind = runtime["type"]
    if kind == "xfs":
        return _xfs(runtime)
    if kind in GOOD_FILESYSTEMS:
        return None
    return CheckFailure(
        f"{kind} at {runtime['mount']}",
        f"ext4 or XFS below {CONTAINERD}",
        f"mount an ext4 or XFS file system at {CONTAINERD}",
        ERROR if _is_unfit(kind) else WARNING,
    )


@check(CheckName.FSYNC)
def check_fsync(host: CheckContext) -> CheckFailure | None:
    """Check that the disk of an etcd node is fast enough for etcd's log. Other nodes pass."""
    if not host.node.is_etcd:
        return None
    result = host.fact("fsync")
    if result["problem"]:
        raise UnknownFactError(
            f"no file can be written at {result['path']} ({result['problem']})",
            explained_by=WRITE_CAUSES.get(result["problem"], ()),
        )
    limits, p99 = host.thresholds, result["p99_ms"]
    if p99 <= limits.fsync_warning_ms:
        return None
    severity = ERROR if p99 > limits.fsync_error_ms else WARNING
    wanted = f"at most {limits.fsync_error_ms if severity == ERROR else limits.fsync_warning_ms} ms"
    text = f"fdatasync takes {p99:.1f} ms (p99 of {result['writes']} writes at {result['path']})"
    return CheckFailure(
        text, wanted, f"give {ETCD} a fast dedicated disk, without other load", severity
    )


def _get_footprint(host: CheckContext) -> Mapping[str, tuple[int, int]]:
    return STANDALONE_FOOTPRINT if host.lists is None else METALK8S_FOOTPRINT


def _list_used_directories(host: CheckContext) -> list[str]:
    data = [path for path in DATA_DIRECTORIES if path != ETCD or host.node.is_etcd]
    return [*data, *_get_footprint(host)]


def _get_reported_directories(host: CheckContext) -> dict[str, Mapping[str, Any]]:
    """Return the facts of the directories that the node uses, as far as the host reports them."""
    facts = host.fact("directories")
    return {path: facts[path] for path in _list_used_directories(host) if facts.get(path)}


def _require_directories(host: CheckContext) -> None:
    """Raise FactUnknown unless the host reports every directory that the node uses."""
    reported = _get_reported_directories(host)
    unknown = [path for path in _list_used_directories(host) if path not in reported]
    if unknown:
        raise UnknownFactError(
            f"the host does not report the file system of {', '.join(unknown)}",
            "findmnt --target DIRECTORY; df",
        )


def _is_unfit(kind: str) -> bool:
    return kind in BAD_FILESYSTEMS or kind.startswith("fuse")


def _xfs(directory: Mapping[str, Any]) -> CheckFailure | None:
    if directory.get("ftype") is None:
        mount = directory["mount"]
        raise UnknownFactError(f"the XFS at {mount} does not report its ftype", f"xfs_info {mount}")
    if directory["ftype"]:
        return None
    return CheckFailure(
        f"XFS with ftype=0 at {directory['mount']}",
        "ftype=1",
        "create the file system again: mkfs.xfs -n ftype=1",
    )

"""Check that the host has enough CPUs, memory and disk capacity for the node's roles."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.config.preflight import CheckName, get_largest
from metalk8s_expand.deployments.cluster_wide.known_profiles import ALL_PROFILES
from metalk8s_expand.deployments.interface.host_profile import DiskUsage
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    DirectoryFacts,
    Severity,
    UnknownFactError,
    check,
    require_fact,
)
from metalk8s_expand.platform.kubernetes import objects
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.parsing.schema import as_mapping

CONTAINERD = "/var/lib/containerd"
KUBELET = "/var/lib/kubelet"
ETCD = "/var/lib/etcd"
DATA_DIRECTORIES = (CONTAINERD, KUBELET, ETCD)
_SOFTWARE_DIRECTORIES = [path for profile in ALL_PROFILES for path in profile.footprint]
DIRECTORIES = tuple(dict.fromkeys((*DATA_DIRECTORIES, *_SOFTWARE_DIRECTORIES)))
# What the kubelet calls the file system of each directory.
KUBELET_FILESYSTEMS = {KUBELET: "nodefs", CONTAINERD: "imagefs"}
# The kubelet's defaults, which neither deployment changes.
DEFAULT_EVICTION_HARD = {
    "nodefs.available": "10%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "15%",
    "imagefs.inodesFree": "5%",
}
DISK_PRESSURE_CODE = "disk-pressure"
SUITABLE_FILESYSTEMS = ("ext4", "xfs", "btrfs", "zfs", "f2fs", "ext3")
# The container runtime uses overlayfs, which works neither on another overlay nor on a network
# file system. In-memory file systems lose their data on reboot.
UNSUITABLE_FILESYSTEMS = (
    "overlay", "aufs", "ecryptfs", "tmpfs", "ramfs", "vfat", "exfat", "ntfs", "squashfs", "iso9660",
    "nfs", "nfs4", "cifs", "smb3", "ceph", "9p", "afs", "virtiofs", "gfs2", "ocfs2",
)  # fmt: skip
# The checks that report the root cause when the fsync benchmark cannot write its file.
CHECKS_BY_WRITE_ERROR = {
    "ENOSPC": (CheckName.DISK,),
    "EROFS": (CheckName.FILESYSTEM,),
    "EACCES": (CheckName.PRIVILEGE,),
    "EPERM": (CheckName.PRIVILEGE,),
}


@check(CheckName.CPU)
def check_cpu(host: CheckContext) -> CheckFailure | None:
    """Check that the host has enough CPUs for the node's roles."""
    cpus = require_fact(host.facts.get("cpus"), "cpus")
    wanted = get_largest(host.thresholds.cpus, host.node.roles)
    if cpus >= wanted:
        return None
    return CheckFailure(
        f"{cpus}", f"{wanted}", "use a larger host, or lower preflight:thresholds:cpus"
    )


@check(CheckName.MEMORY)
def check_memory(host: CheckContext) -> CheckFailure | None:
    """Check that the host has enough memory for the node's roles."""
    memory_mb = require_fact(host.facts.get("memory_mb"), "memory_mb")
    wanted = get_largest(host.thresholds.memory_mb, host.node.roles)
    if memory_mb >= wanted:
        return None
    return CheckFailure(
        f"{memory_mb} MB",
        f"{wanted} MB",
        "use a larger host, or lower preflight:thresholds:memory_mb",
    )


@check(CheckName.DISK)
def check_disk(host: CheckContext) -> CheckFailure | None:
    """Check that every file system that the deployment writes to has enough free space and inodes.

    The configurable thresholds apply to the file systems that hold images, Pods and etcd's data.
    The other file systems only need space for the software that the deployment installs.
    Those of images and Pods must also stay above the kubelet's eviction thresholds.
    """
    directories = _get_reported_directories(host)
    paths_by_mount: dict[str, list[str]] = {}
    for path, directory in directories.items():
        paths_by_mount.setdefault(directory["mount"], []).append(path)
    shortages = []
    requirements = []
    unmeasured = []
    hints = []
    severity = Severity.WARNING
    code: str | None = DISK_PRESSURE_CODE
    for mount, paths in paths_by_mount.items():
        on_mount = {path: directories[path] for path in paths}
        configured = _compute_required_space(host, paths)
        required = DiskUsage(*map(max, configured, _compute_eviction_limit(host, on_mount)))
        shortage = _find_shortage(on_mount, required)
        if shortage:
            shortages.append(shortage)
            requirements.append(f"{required.megabytes} MB and {required.inodes} inodes at {mount}")
            hints.append(_format_shortage_hint(directories[paths[0]], paths, required, configured))
            if _find_shortage(on_mount, configured):
                code = None
            # If an earlier run has installed the software, that may be what used up the
            # space, so a shortage outside the data directories is only a warning.
            if any(path in DATA_DIRECTORIES for path in paths) or not host.has_software:
                severity = Severity.ERROR
        elif any(directories[path].get("free_mb") is None for path in paths):
            unmeasured.append(mount)
    if shortages:
        free_space_or_inodes = "; ".join(hints)
        hint = f"on the host, {free_space_or_inodes}"
        return CheckFailure(
            "; ".join(shortages), "; ".join(requirements), hint, severity, code=code
        )
    _require_directories(host)
    if unmeasured:
        raise UnknownFactError(
            f"the free space at {', '.join(unmeasured)} was not measured",
            Hint("run on the host: ", Command(f"df -h {shlex.join(unmeasured)}")),
            (CheckName.FILESYSTEM,),
        )
    return None


def _find_shortage(directories: Mapping[str, DirectoryFacts], required: DiskUsage) -> str | None:
    """Describe what the one file system of these directories lacks, if anything."""
    for path, directory in directories.items():
        free = directory.get("free_mb")
        if free is not None and free < required.megabytes:
            return f"{free} MB free at {directory['mount']} for {path}"
        free_inodes = directory.get("free_inodes")
        if free_inodes is not None and free_inodes < required.inodes:
            return f"{free_inodes} inodes free at {directory['mount']} for {path}"
    return None


def _format_shortage_hint(
    directory: DirectoryFacts, paths: Sequence[str], required: DiskUsage, configured: DiskUsage
) -> str:
    mount = directory["mount"]
    free_mb = directory.get("free_mb")
    if free_mb is not None and free_mb < required.megabytes:
        hint = f"free {required.megabytes - free_mb} MB in {mount} or enlarge it"
        threshold = "disk_mb" if required.megabytes == configured.megabytes else None
    else:
        hint = f"delete files in {mount} to free inodes, or enlarge it"
        threshold = "disk_inodes" if required.inodes == configured.inodes else None
    if threshold is None:
        hint += " (with less, the kubelet reaches its eviction threshold and reports DiskPressure)"
    elif any(path in DATA_DIRECTORIES for path in paths):
        hint += f" (the limit is preflight:thresholds:{threshold})"
    return hint


def _compute_required_space(host: CheckContext, paths: Sequence[str]) -> DiskUsage:
    """Return the free space and inodes required on the file system that holds these directories."""
    footprint = host.profile.footprint
    megabytes = sum(footprint[path].megabytes for path in paths if path in footprint)
    inodes = sum(footprint[path].inodes for path in paths if path in footprint)
    if any(path in DATA_DIRECTORIES for path in paths):
        # The thresholds already allow for the software, so the larger value applies, not the sum.
        # If the software is already installed, only the thresholds count: an operator may lower
        # them.
        if host.keeps_installation:
            megabytes = inodes = 0
        megabytes = max(megabytes, get_largest(host.thresholds.disk_mb, host.node.roles))
        inodes = max(inodes, host.thresholds.disk_inodes)
        if host.preparation and host.has_software:
            # The host had the full amount before its packages and images took their share.
            return DiskUsage(megabytes // 2, inodes // 2)
    return DiskUsage(megabytes, inodes)


def _compute_eviction_limit(
    host: CheckContext, directories: Mapping[str, DirectoryFacts]
) -> DiskUsage:
    """Return what a file system needs now, so that the deployed node has no DiskPressure."""
    megabytes = inodes = 0
    for path, name in KUBELET_FILESYSTEMS.items():
        if path not in directories:
            continue
        total_bytes = directories[path].get("size_mb", 0) << 20
        total_inodes = directories[path].get("inodes", 0)
        for thresholds in _list_eviction_thresholds(host):
            free_bytes = _parse_threshold(thresholds.get(f"{name}.available"), total_bytes)
            free_inodes = _parse_threshold(thresholds.get(f"{name}.inodesFree"), total_inodes)
            megabytes = max(megabytes, math.ceil(free_bytes / (1 << 20)))
            inodes = max(inodes, free_inodes)
    # A host that is wiped first keeps its packages, so they take no more space.
    if host.has_own_minion:
        return DiskUsage(megabytes, inodes)
    software = [usage for path, usage in host.profile.footprint.items() if path in directories]
    return DiskUsage(
        megabytes and megabytes + sum(usage.megabytes for usage in software),
        inodes and inodes + sum(usage.inodes for usage in software),
    )


def _list_eviction_thresholds(host: CheckContext) -> list[Mapping[str, object]]:
    """Return the kubelet's hard and soft thresholds. Either kind causes DiskPressure."""
    options = {**host.cluster.kubelet_options, **host.profile.requirements.kubelet_options}
    hard = as_mapping(options.get("evictionHard"))
    if options.get("evictionHard") is None or options.get("mergeDefaultEvictionSettings"):
        hard = {**DEFAULT_EVICTION_HARD, **hard}
    return [hard, as_mapping(options.get("evictionSoft"))]


def _parse_threshold(threshold: object, total: int) -> int:
    """Convert a percentage of ``total``, or a quantity such as 1Gi. Anything else counts as 0."""
    # For the kubelet, 100% turns a threshold off, so it does not match.
    if match := re.fullmatch(r"(\d{1,2}(?:\.\d+)?)%", str(threshold)):
        return math.ceil(total * float(match[1]) / 100)
    return objects.parse_resources({"free": str(threshold)})["free"] // 1000 if threshold else 0


@check(CheckName.FILESYSTEM)
def check_filesystem(host: CheckContext) -> CheckFailure | None:
    """Check that the file systems are writable, suitable for container images, and durable enough
    for etcd.
    """
    directories = _get_reported_directories(host)
    read_only = [facts["mount"] for facts in directories.values() if facts["read_only"]]
    if read_only:
        remount = " && ".join(
            f"mount -o remount,rw {shlex.quote(mount)}" for mount in dict.fromkeys(read_only)
        )
        return CheckFailure(
            f"read-only: {', '.join(dict.fromkeys(read_only))}",
            "writable",
            Hint(
                "if the host's kernel log shows disk errors, repair the file system; otherwise"
                " remove the option ro from /etc/fstab and run as root on the host: ",
                Command(remount),
            ),
            code="filesystem-read-only",
        )
    _require_directories(host)
    if failure := _check_noexec(host, directories):
        return failure
    runtime = directories[CONTAINERD]
    if host.node.is_etcd and _is_unsuitable(directories[ETCD]["type"]):
        # Such a file system loses or delays writes that etcd has acknowledged. An overlay is as
        # durable as the underlying disk, which the host does not report.
        return CheckFailure(
            f"{directories[ETCD]['type']} at {directories[ETCD]['mount']}",
            f"a local disk with ext4 or XFS below {ETCD}",
            "mount a local disk at /var/lib/etcd on the host, and add it to /etc/fstab",
            Severity.WARNING if directories[ETCD]["type"] == "overlay" else Severity.ERROR,
            code="filesystem-unsuitable-for-etcd",
        )
    fs_type = runtime["type"]
    if fs_type == "xfs":
        return _check_xfs_ftype(runtime)
    if fs_type in SUITABLE_FILESYSTEMS:
        return None
    return CheckFailure(
        f"{fs_type} at {runtime['mount']}",
        f"ext4 or XFS below {CONTAINERD}",
        "mount ext4 or XFS at /var/lib/containerd on the host, and add it to /etc/fstab",
        Severity.ERROR if _is_unsuitable(fs_type) else Severity.WARNING,
        code="filesystem-unsuitable-for-images",
    )


@check(CheckName.FSYNC)
def check_fsync(host: CheckContext) -> CheckFailure | None:
    """Check that the disk of an etcd node is fast enough for etcd's write-ahead log."""
    if not host.node.is_etcd:
        return None
    result = require_fact(host.facts.get("fsync"), "fsync")
    if result["problem"]:
        raise UnknownFactError(
            f"no file can be written at {result['path']} ({result['problem']})",
            explained_by=CHECKS_BY_WRITE_ERROR.get(result["problem"], ()),
        )
    thresholds = host.thresholds
    p99_ms = result["p99_ms"]
    if p99_ms <= thresholds.fsync_warning_ms:
        return None
    is_fatal = p99_ms > thresholds.fsync_error_ms
    limit_ms = thresholds.fsync_error_ms if is_fatal else thresholds.fsync_warning_ms
    return CheckFailure(
        f"fdatasync takes {p99_ms:.1f} ms (p99 of {result['writes']} writes at {result['path']})",
        f"at most {limit_ms} ms",
        "give /var/lib/etcd a fast dedicated disk, without other load",
        Severity.ERROR if is_fatal else Severity.WARNING,
    )


def _list_used_directories(host: CheckContext) -> list[str]:
    data = [path for path in DATA_DIRECTORIES if path != ETCD or host.node.is_etcd]
    return [*data, *host.profile.footprint]


def _get_reported_directories(host: CheckContext) -> dict[str, DirectoryFacts]:
    """Return the facts of the directories that the node will write to, where they are known."""
    facts = require_fact(host.facts.get("directories"), "directories")
    directories = {}
    for path in _list_used_directories(host):
        if directory := facts.get(path):
            directories[path] = directory
    return directories


def _require_directories(host: CheckContext) -> None:
    reported = _get_reported_directories(host)
    unknown = [path for path in _list_used_directories(host) if path not in reported]
    if unknown:
        raise UnknownFactError(
            f"could not determine the file system of {', '.join(unknown)}",
            Hint("check the types and the free space on the host: ", Command("df -hT")),
        )


def _is_unsuitable(fs_type: str) -> bool:
    return fs_type in UNSUITABLE_FILESYSTEMS or fs_type.startswith("fuse")


def _check_noexec(
    host: CheckContext, directories: Mapping[str, DirectoryFacts]
) -> CheckFailure | None:
    """Report a mount from which salt-ssh cannot load the master's compiled modules."""
    if not host.needs_salt_ssh or not host.cluster.compiled_files:
        return None
    directory = directories["/opt"]
    if not directory.get("noexec"):
        return None
    hint = Hint(
        "remove that option from /etc/fstab, and run as root on the host: ",
        Command(f"mount -o remount,exec {shlex.quote(directory['mount'])}"),
    )
    return CheckFailure(
        f"noexec at {directory['mount']}",
        "a mount from which salt-ssh can load compiled modules",
        hint,
        code="filesystem-noexec",
    )


def _check_xfs_ftype(directory: DirectoryFacts) -> CheckFailure | None:
    """Report an XFS file system that was created with ftype=0, on which overlayfs fails."""
    if directory.get("ftype") is None:
        mount = directory["mount"]
        raise UnknownFactError(
            f"could not determine the ftype of the XFS at {mount}",
            Hint("check that it is 1, on the host: ", Command(f"xfs_info {shlex.quote(mount)}")),
        )
    if directory["ftype"]:
        return None
    return CheckFailure(
        f"XFS with ftype=0 at {directory['mount']}",
        "ftype=1",
        "ftype cannot be changed, so mount a new XFS or ext4 file system at /var/lib/containerd on"
        " the host, and add it to /etc/fstab",
        code="filesystem-xfs-ftype",
    )

"""Check that the host has enough CPUs, memory and disk capacity for the node's roles."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection, Mapping

from metalk8s_expand.cluster.config.preflight import CheckName, get_largest
from metalk8s_expand.deployments.cluster_wide.known_profiles import ALL_PROFILES
from metalk8s_expand.deployments.interface.host_profile import DiskUsage
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    DirectoryFacts,
    Failures,
    Severity,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform.kubernetes import objects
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
SUITABLE_FILESYSTEMS = ("ext4", "xfs", "btrfs", "zfs", "f2fs", "ext3")
# overlayfs works on none of these, and they lose or delay writes that etcd has acknowledged.
UNSUITABLE_FILESYSTEMS = (
    "overlay", "aufs", "ecryptfs", "tmpfs", "ramfs", "vfat", "exfat", "ntfs", "squashfs", "iso9660",
    "nfs", "nfs4", "cifs", "smb3", "ceph", "9p", "afs", "virtiofs", "gfs2", "ocfs2",
)  # fmt: skip
CHECK_BY_WRITE_ERROR = {"ENOSPC": CheckName.DISK, "EROFS": CheckName.FILESYSTEM}


@check(CheckName.CPU)
def check_cpu(host: CheckContext) -> Failures:
    """Check that the host has enough CPUs for the node's roles."""
    cpus = require(host.facts.get("cpus"), "number of CPUs")
    wanted = get_largest(host.thresholds.cpus, host.node.roles)
    if cpus < wanted:
        hint = "use a larger host, or lower preflight:thresholds:cpus"
        yield CheckFailure(str(cpus), str(wanted), hint)


@check(CheckName.MEMORY)
def check_memory(host: CheckContext) -> Failures:
    """Check that the host has enough memory for the node's roles."""
    memory_mb = require(host.facts.get("memory_mb"), "memory size")
    wanted = get_largest(host.thresholds.memory_mb, host.node.roles)
    if memory_mb < wanted:
        hint = "use a larger host, or lower preflight:thresholds:memory_mb"
        yield CheckFailure(f"{memory_mb} MB", f"{wanted} MB", hint)


def _list_used_paths(host: CheckContext) -> list[str]:
    data = [path for path in DATA_DIRECTORIES if path != ETCD or host.node.is_etcd]
    return [*data, *host.profile.footprint]


def _get_directories(host: CheckContext) -> dict[str, DirectoryFacts]:
    """Leave out the unknown ones, so that they hide no fault of the others."""
    reported = require(host.facts.get("directories"), "file systems")
    return {path: facts for path in _list_used_paths(host) if (facts := reported.get(path))}


@check(CheckName.DISK)
def check_disk(host: CheckContext) -> Failures:
    """Check that the file systems that the node writes to have enough free space and inodes."""
    directories = _get_directories(host)
    mounts: dict[str, dict[str, DirectoryFacts]] = {}
    for path, directory in directories.items():
        mounts.setdefault(directory["mount"], {})[path] = directory
    shortages, requirements = [], []
    is_fatal = is_below_threshold = False
    for mount, on_mount in mounts.items():
        configured = _compute_required_space(host, on_mount)
        required = DiskUsage(*map(max, configured, _compute_eviction_limit(host, on_mount)))
        if shortage := _find_shortage(on_mount, required):
            shortages.append(shortage)
            requirements.append(f"{required.megabytes} MB and {required.inodes} inodes at {mount}")
            is_below_threshold |= bool(_find_shortage(on_mount, configured))
            # Software that is already installed may be what has used up the other directories.
            is_fatal |= not host.has_software or not on_mount.keys().isdisjoint(DATA_DIRECTORIES)
    if shortages:
        reason = "" if is_below_threshold else ", or the kubelet will report DiskPressure"
        yield CheckFailure(
            "; ".join(shortages),
            "; ".join(requirements),
            f"delete files there or enlarge the file system{reason}",
            Severity.ERROR if is_fatal else Severity.WARNING,
            code=None if is_below_threshold else "disk-pressure",
        )
    for path in _list_used_paths(host):
        if path not in directories or directories[path].get("free_mb") is None:
            message = f"the free space at {path} was not measured"
            raise UnknownFactError(message, explained_by=(CheckName.FILESYSTEM,))


def _find_shortage(directories: Mapping[str, DirectoryFacts], required: DiskUsage) -> str | None:
    for path, directory in directories.items():
        for free, minimum, unit in (
            (directory.get("free_mb"), required.megabytes, "MB"),
            (directory.get("free_inodes"), required.inodes, "inodes"),
        ):
            if free is not None and free < minimum:
                return f"{free} {unit} free at {directory['mount']} for {path}"
    return None


def _sum_footprint(host: CheckContext, paths: Collection[str]) -> DiskUsage:
    parts = [usage for path, usage in host.profile.footprint.items() if path in paths]
    return DiskUsage(sum(each.megabytes for each in parts), sum(each.inodes for each in parts))


def _compute_required_space(host: CheckContext, paths: Collection[str]) -> DiskUsage:
    software = _sum_footprint(host, paths)
    if not any(path in DATA_DIRECTORIES for path in paths):
        return software
    megabytes = get_largest(host.thresholds.disk_mb, host.node.roles)
    inodes = host.thresholds.disk_inodes
    if not host.keeps_installation:
        # The thresholds already allow for the software, so the larger value applies, not the sum.
        megabytes, inodes = max(megabytes, software.megabytes), max(inodes, software.inodes)
    if host.preparation and host.has_software:
        # The host had the full amount before its packages and images took their share.
        return DiskUsage(megabytes // 2, inodes // 2)
    return DiskUsage(megabytes, inodes)


def _compute_eviction_limit(
    host: CheckContext, directories: Mapping[str, DirectoryFacts]
) -> DiskUsage:
    """Return what a file system needs now, so that the deployed node has no DiskPressure."""
    options = {**host.cluster.kubelet_options, **host.profile.requirements.kubelet_options}
    hard = as_mapping(options.get("evictionHard"))
    if options.get("evictionHard") is None or options.get("mergeDefaultEvictionSettings"):
        hard = {**DEFAULT_EVICTION_HARD, **hard}
    megabytes = inodes = 0
    for path in directories.keys() & KUBELET_FILESYSTEMS.keys():
        name, directory = KUBELET_FILESYSTEMS[path], directories[path]
        total_bytes, total_inodes = directory.get("size_mb", 0) << 20, directory.get("inodes", 0)
        for limits in (hard, as_mapping(options.get("evictionSoft"))):
            free_bytes = _parse_threshold(limits.get(f"{name}.available"), total_bytes)
            megabytes = max(megabytes, math.ceil(free_bytes / (1 << 20)))
            inodes = max(inodes, _parse_threshold(limits.get(f"{name}.inodesFree"), total_inodes))
    # Even a host that is wiped first keeps its packages, so they take no more space.
    software = _sum_footprint(host, () if host.has_own_minion else directories)
    return DiskUsage(
        megabytes and megabytes + software.megabytes, inodes and inodes + software.inodes
    )


def _parse_threshold(threshold: object, total: int) -> int:
    """Convert a percentage of ``total``, or a quantity such as 1Gi. Anything else counts as 0."""
    # For the kubelet, 100% turns a threshold off, so it does not match.
    if match := re.fullmatch(r"(\d{1,2}(?:\.\d+)?)%", str(threshold)):
        return math.ceil(total * float(match[1]) / 100)
    return objects.parse_resources({"free": str(threshold)})["free"] // 1000 if threshold else 0


@check(CheckName.FILESYSTEM)
def check_filesystem(host: CheckContext) -> Failures:
    """Check that the file systems are writable, suitable for container images, and durable enough
    for etcd.
    """
    directories = _get_directories(host)
    if mounts := sorted({each["mount"] for each in directories.values() if each["read_only"]}):
        command = " && ".join(f"mount -o remount,rw {shlex.quote(mount)}" for mount in mounts)
        advice = "unless the kernel log shows disk errors, remove ro from /etc/fstab; then"
        found, hint = f"read-only: {', '.join(mounts)}", suggest_as_root(command, advice)
        yield CheckFailure(found, "writable", hint, code="filesystem-read-only")
    for path in _list_used_paths(host):
        require(directories.get(path), f"file system at {path}")
    if host.needs_salt_ssh and host.cluster.compiled_files and directories["/opt"].get("noexec"):
        mount = directories["/opt"]["mount"]
        command = f"mount -o remount,exec {shlex.quote(mount)}"
        yield CheckFailure(
            f"noexec at {mount}",
            "a mount from which salt-ssh can load compiled modules",
            suggest_as_root(command, "remove that option from /etc/fstab; then"),
            code="filesystem-noexec",
        )
    etcd, images = directories.get(ETCD), directories[CONTAINERD]
    if etcd and _is_unsuitable(etcd):
        # An overlay is as durable as the underlying disk, which the host does not report.
        severity = Severity.WARNING if etcd["type"] == "overlay" else Severity.ERROR
        yield _reject_type(ETCD, etcd, severity, "filesystem-unsuitable-for-etcd")
    if images["type"] not in SUITABLE_FILESYSTEMS:
        severity = Severity.ERROR if _is_unsuitable(images) else Severity.WARNING
        yield _reject_type(CONTAINERD, images, severity, "filesystem-unsuitable-for-images")
    if images["type"] == "xfs" and not require(images.get("ftype"), "XFS option ftype"):
        yield _reject_type(CONTAINERD, images, Severity.ERROR, "filesystem-xfs-ftype")


def _is_unsuitable(directory: DirectoryFacts) -> bool:
    return directory["type"] in UNSUITABLE_FILESYSTEMS or directory["type"].startswith("fuse")


def _reject_type(
    path: str, directory: DirectoryFacts, severity: Severity, code: str
) -> CheckFailure:
    option = " with ftype=0" if directory.get("ftype") is False else ""
    return CheckFailure(
        f"{directory['type']}{option} at {directory['mount']}",
        f"a local ext4, or XFS with ftype=1, below {path}",
        f"mount such a file system at {path} on the host, and add it to /etc/fstab",
        severity,
        code=code,
    )


@check(CheckName.FSYNC)
def check_fsync(host: CheckContext) -> Failures:
    """Check that the disk of an etcd node is fast enough for etcd's write-ahead log."""
    if not host.node.is_etcd:
        return
    result = require(host.facts.get("fsync"), "disk latency")
    if problem := result["problem"]:
        causes = (CHECK_BY_WRITE_ERROR.get(problem, CheckName.PRIVILEGE),)
        raise UnknownFactError(
            f"no file can be written at {result['path']} ({problem})", None, causes
        )
    p99_ms = result["p99_ms"]
    found = (
        f"fdatasync takes {p99_ms:.1f} ms (p99 of {result['writes']} writes at {result['path']})"
    )
    hint = f"give {ETCD} a fast dedicated disk, without other load"
    for limit_ms, severity in (
        (host.thresholds.fsync_error_ms, Severity.ERROR),
        (host.thresholds.fsync_warning_ms, Severity.WARNING),
    ):
        if p99_ms > limit_ms:
            yield CheckFailure(found, f"at most {limit_ms} ms", hint, severity)

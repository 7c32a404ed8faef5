"""Manage the hosts' disks and their snapshots.

Each host's root is an overlay on a read-only base system. Snapshots are reflink copies, so a
snapshot of a whole lab takes seconds and almost no space. If the state directory does not support
reflinks (ext4), the lab stores the disks in a sparse XFS image.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypedDict

from metalk8s_lab.command import run, succeeds
from metalk8s_lab.errors import LabError
from metalk8s_lab.settings import Settings

# These directories need a real file system: containerd's overlays do not stack on an overlay.
DATA_DIRECTORIES = {
    "containerd": "/var/lib/containerd",
    "kubelet": "/var/lib/kubelet",
    "etcd": "/var/lib/etcd",
}
_IMAGE_SIZE_BYTES = 60 * 1024**3


class SnapshotMetadata(TypedDict):
    """The description of a snapshot of the hosts' disks, as stored in its snapshot.json."""

    # The number of hosts in the lab, not counting the bootstrap host.
    nodes: int
    # When the snapshot was taken, in seconds since the epoch.
    time: float
    # The names of the hosts whose disks are in the snapshot.
    hosts: list[str]


def _supports_reflinks(directory: Path) -> bool:
    """Return whether the directory's file system supports copy-on-write copies."""
    with tempfile.TemporaryDirectory(dir=directory, prefix=".reflink-") as scratch:
        source = Path(scratch) / "a"
        source.write_bytes(b"x" * 8192)
        return succeeds(["cp", "--reflink=always", source, Path(scratch) / "b"])


def is_mounted(path: Path) -> bool:
    """Return whether the path is a mount point."""
    return str(path) in _list_mounts_below(path)


def _list_mounts_below(path: Path) -> list[str]:
    """Return the mount points at and below a directory, the innermost first."""
    mount_points = []
    for line in reversed(Path("/proc/self/mountinfo").read_text().splitlines()):
        # The kernel writes special characters, such as spaces, as octal escapes.
        mount_point = line.split()[4].encode().decode("unicode_escape")
        if mount_point == str(path) or mount_point.startswith(f"{path}/"):
            mount_points.append(mount_point)
    return mount_points


def unmount_below(path: Path) -> None:
    """Unmount everything at and below a directory; detach busy mounts lazily."""
    for point in _list_mounts_below(path):
        if not succeeds(["umount", point]):
            run(["umount", "--lazy", point])


def attach(settings: Settings) -> None:
    """Prepare the storage for the hosts' disks, creating and mounting an XFS image if needed."""
    settings.disk.mkdir(parents=True, exist_ok=True)
    image = settings.state / "disk.img"
    if is_mounted(settings.disk):
        return
    if not image.exists():
        if _supports_reflinks(settings.disk):
            return
        unfinished = settings.state / "disk.img.new"
        unfinished.unlink(missing_ok=True)
        with unfinished.open("wb") as file:
            file.truncate(_IMAGE_SIZE_BYTES)
        run(["mkfs.xfs", "-q", "-m", "reflink=1", unfinished])
        unfinished.rename(image)
    run(["mount", "-o", "loop,noatime,nouuid", image, settings.disk])
    device = run(["findmnt", "--noheadings", "--output", "SOURCE", settings.disk]).stdout.strip()
    # Direct I/O avoids a second copy in the page cache. Not every file system supports it.
    succeeds(["losetup", "--direct-io=on", device])


def detach(settings: Settings) -> None:
    """Unmount every host's root file system, and the XFS image that stores the hosts' disks.

    This includes mounts that an earlier ``lab`` command made.
    """
    unmount_below(settings.mounts)
    unmount_below(settings.disk)


def get_host_directory(settings: Settings, host: str) -> Path:
    """Return the directory that stores everything the host writes. Snapshots copy it."""
    return settings.disk / "hosts" / host


def _get_mount_point(settings: Settings, host: str) -> Path:
    """Return the mount point of the root of a running host."""
    return settings.mounts / host


def mount_root(settings: Settings, host: str, system: Path) -> Path:
    """Mount the host's root overlay and return the mount point.

    ``system`` is the base system for a new host. An existing host keeps the one it was created
    with, because the lower layer of an overlay must not change. Raise ``LabError`` if that base
    system no longer exists.
    """
    mount_point = _get_mount_point(settings, host)
    if is_mounted(mount_point):
        return mount_point

    host_directory = get_host_directory(settings, host)
    host_directory.mkdir(parents=True, exist_ok=True)
    system_record = host_directory / "system"
    if not system_record.exists():
        system_record.write_text(f"{system}\n")
    lower = Path(system_record.read_text().strip())
    if not lower.is_dir():
        raise LabError(
            f"{host} is based on {lower}, which no longer exists: reset it with ./lab/lab reset"
            f" {host}"
        )

    upper = host_directory / "upper"
    work = host_directory / "work"
    data_directories = [host_directory / "data" / name for name in DATA_DIRECTORIES]
    for directory in (mount_point, upper, work, *data_directories):
        directory.mkdir(parents=True, exist_ok=True)
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    run(["mount", "-t", "overlay", "overlay", "-o", options, mount_point])
    return mount_point


def unmount_root(settings: Settings, host: str) -> None:
    """Unmount the host's overlay and all mounts below it."""
    unmount_below(_get_mount_point(settings, host))


def discard(settings: Settings, directory: Path) -> None:
    """Move a directory out of the way immediately, and delete it in the background."""
    if not directory.exists():
        return
    trash = Path(tempfile.mkdtemp(dir=settings.disk, prefix=".trash-"))
    directory.rename(trash / directory.name)
    subprocess.Popen(["rm", "-rf", str(trash)], stdin=subprocess.DEVNULL, start_new_session=True)


def create_snapshot(settings: Settings, name: str, metadata: SnapshotMetadata) -> None:
    """Copy the disks of the hosts in ``metadata`` to a snapshot. The hosts must be stopped.

    An older snapshot with the same name is replaced only once the new one is complete.
    """
    final = _get_snapshot_directory(settings, name)
    unfinished = settings.disk / "snapshots" / f".new-{name}"
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(parents=True)
    _copy_hosts(
        {get_host_directory(settings, host): unfinished / host for host in metadata["hosts"]}
    )
    (unfinished / "snapshot.json").write_text(json.dumps(metadata))
    discard(settings, final)
    unfinished.rename(final)


def read_snapshot_metadata(settings: Settings, name: str) -> SnapshotMetadata:
    """Return a snapshot's metadata, or raise a ``LabError`` that lists the existing snapshots."""
    path = _get_snapshot_directory(settings, name) / "snapshot.json"
    try:
        metadata: SnapshotMetadata = json.loads(path.read_text())
    except FileNotFoundError:
        names = ", ".join(snapshots(settings)) or "none"
        raise LabError(f"there is no snapshot {name!r}; existing snapshots: {names}") from None
    return metadata


def restore_snapshot(settings: Settings, name: str, hosts: list[str]) -> None:
    """Replace the disks of the hosts, which must be stopped, with copies of the snapshot."""
    source = _get_snapshot_directory(settings, name)
    staging_directories = {host: settings.disk / "hosts" / f".new-{host}" for host in hosts}
    for directory in staging_directories.values():
        shutil.rmtree(directory, ignore_errors=True)
    (settings.disk / "hosts").mkdir(exist_ok=True)
    _copy_hosts({source / host: directory for host, directory in staging_directories.items()})
    for host, directory in staging_directories.items():
        discard(settings, get_host_directory(settings, host))
        directory.rename(get_host_directory(settings, host))


def snapshots(settings: Settings) -> list[str]:
    """Return the names of all snapshots."""
    return sorted(
        path.parent.name for path in (settings.disk / "snapshots").glob("[!.]*/snapshot.json")
    )


def _get_snapshot_directory(settings: Settings, name: str) -> Path:
    if not name.replace("-", "").replace("_", "").isalnum():
        raise LabError(f"invalid snapshot name {name!r}: use only letters, digits, '-' and '_'")
    return settings.disk / "snapshots" / name


def _copy_hosts(targets_by_source: dict[Path, Path]) -> None:
    """Make reflink copies of host directories in parallel."""

    def copy(source: Path) -> None:
        run(["cp", "-a", "--reflink=always", source, targets_by_source[source]], timeout=300)

    with ThreadPoolExecutor(max_workers=4) as pool:
        list(pool.map(copy, targets_by_source))

"""Settings and rules for etcd snapshots: which member provides one, file names and retention."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import ParsedMapping, setting

# MetalK8s mounts /var/cache/salt into its Salt master, so the directory outlives the container. It
# is not in etcd's data directory, which is deleted with the member, and not in the master's cache,
# /var/cache/salt/master, which may be cleared.
DEFAULT_DIRECTORY = "/var/cache/salt/metalk8s-expand/snapshots"
ETCD_DATA_DIRECTORY = "/var/lib/etcd"
PARTIAL_SUFFIX = ".partial"
MIB = 1024 * 1024
# A snapshot must leave this much space free, because etcd often writes to the same file system.
SPARE_BYTES = 512 * MIB


@dataclass(frozen=True)
class SnapshotSettings:
    """The operator's settings for etcd snapshots, from the ``etcd_snapshot`` pillar section."""

    enabled: bool = setting(
        True,
        scalars.boolean,
        "Whether to take a snapshot before a run first adds or removes an etcd member. If the"
        " snapshot cannot be taken or verified, the run stops before that change.",
    )
    directory: str = setting(
        DEFAULT_DIRECTORY,
        scalars.absolute_path,
        "Directory on the master, created with mode 0700. It must be outside `/var/lib/etcd`, which"
        " is emptied when a member is rebuilt. If the master runs in a container, it must be on a"
        " host volume.",
    )
    keep: int = setting(
        5,
        scalars.Integer(1, 1000),
        "How many snapshots of this cluster to keep. Other files in the directory are never"
        " touched.",
    )
    # The attempts on all members share it.
    timeout_s: int = setting(
        600, scalars.Integer(10, 86400), "Timeout in seconds for taking a snapshot."
    )
    copy_to: str | None = setting(
        None,
        scalars.absolute_path,
        "A directory mounted from another host (over NFS, for example). Each snapshot is copied"
        " there and read back. It must already exist, on a different file system than `directory`:"
        " a missing mount is an error.",
    )
    copy_to_is_mount: bool = setting(
        True,
        scalars.boolean,
        "Set to false if `copy_to` is a plain directory on the root file system. Otherwise such a"
        " directory counts as a missing mount, which is an error, or a warning in the report if the"
        " previous snapshot is there.",
    )


def build_settings(section: ParsedMapping) -> SnapshotSettings:
    settings = SnapshotSettings(**section.values)
    for key, path in (("directory", settings.directory), ("copy_to", settings.copy_to)):
        if path and _is_inside(path, ETCD_DATA_DIRECTORY):
            hint = f"write a path outside {ETCD_DATA_DIRECTORY}"
            section.reject(key, "is inside etcd's data directory", hint)
    if settings.copy_to and (
        _is_inside(settings.copy_to, settings.directory)
        or _is_inside(settings.directory, settings.copy_to)
    ):
        hint = "write a directory on another file system, such as an NFS mount"
        section.reject("copy_to", "is inside directory, or contains it", hint)
    return settings


def format_snapshot_name(cluster_id: int, run_id: str) -> str:
    """The name has the cluster ID, because several clusters may copy to the same directory."""
    return f"etcd-{cluster_id:016x}-{run_id}.db"


def select_expired(names: Iterable[str], cluster_id: int, keep: int, newest: str) -> list[str]:
    """Return this cluster's snapshot files that exceed the retention limit, oldest first.

    The file ``newest`` is always retained, and counts toward ``keep``.
    """
    pattern = re.compile(rf"etcd-{cluster_id:016x}-[0-9A-Za-z_.-]+\.db")
    older = sorted(name for name in names if pattern.fullmatch(name) and name != newest)
    expired_count = max(0, len(older) + 1 - keep)
    return older[:expired_count]


def select_partial_files(names: Iterable[str], cluster_id: int) -> list[str]:
    """Return what interrupted commands have left. Only one command writes snapshots at a time."""
    prefix = f".etcd-{cluster_id:016x}-"
    return [name for name in names if name.startswith(prefix) and name.endswith(PARTIAL_SUFFIX)]


def format_partial_name(name: str) -> str:
    """Return the temporary name that a file has while it is being written."""
    return f".{name}{PARTIAL_SUFFIX}"


def rank_members_for_download(
    members: Sequence[Member], is_local: Callable[[str], bool]
) -> list[Member]:
    """Return the healthy voters that can provide a snapshot, in order of preference.

    The leader comes last because it has the most load. A voter on this host comes first.
    """
    reachable = [voter for voter in quorum.list_healthy_voters(members) if voter.client_url]
    return sorted(reachable, key=lambda voter: (voter.is_leader, not is_local(voter.client_url)))


def estimate_size(members: Iterable[Member]) -> int | None:
    """Return the largest database plus 10% for data written in the meantime, if any is known."""
    sizes = [member.db_size for member in members if member.db_size is not None]
    return max(sizes) * 11 // 10 if sizes else None


def format_size(size_bytes: float) -> str:
    mebibytes = size_bytes / MIB
    if mebibytes >= 1024:
        return f"{mebibytes / 1024:.2f} GiB"
    return f"{mebibytes:.1f} MiB"


def _is_inside(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")

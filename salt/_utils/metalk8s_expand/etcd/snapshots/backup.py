"""Take a snapshot of etcd before a run changes its membership for the first time.

The operator restores the cluster from it if everything else fails. A snapshot that cannot be
restored is worthless, so the run stops before the change if none can be taken and verified.

The functions here may run in a forked child process: they open their own connections, keep no
global state, and leave no thread running.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.errors import ConflictError, PreflightError, QuorumError, UnreachableError
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.client import Etcd
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.etcd.snapshots import gateway_download, grpc_download, snapshot_policy
from metalk8s_expand.etcd.snapshots.bbolt import VerifiedSnapshot, verify_snapshot
from metalk8s_expand.etcd.snapshots.directory import SnapshotDirectory, read_chunks
from metalk8s_expand.etcd.snapshots.gateway_download import is_local
from metalk8s_expand.etcd.snapshots.snapshot_policy import SnapshotSettings, format_size

STEP = "snapshot"
# Seconds to verify and copy a snapshot, in addition to the time to take it.
COPY_TIMEOUT_S = 300.0
SWITCH = "metalk8s_expand:etcd_snapshot"
LOG = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes"
ProgressCallback = Callable[[str, str, str], object]


def predict_failure(settings: SnapshotSettings, members: Sequence[Member]) -> PreflightError | None:
    """Return why a snapshot of these members could not be saved now. Nothing is changed."""
    cluster_ids = [member.cluster_id for member in members if member.cluster_id is not None]
    size = snapshot_policy.estimate_size(members)
    if not settings.enabled or not cluster_ids or size is None:
        return None
    files = SnapshotDirectory(settings.directory, "directory")
    try:
        existing = files.nearest_existing()
        saved = []
        if existing.directory == files.directory:
            files.prepare(create=True)
            saved = files.names()
        _check_room(existing, cluster_ids[0], size, snapshot_policy.SPARE_BYTES)
        if settings.copy_to:
            earlier = snapshot_policy.select_expired(saved, cluster_ids[0], 1, "")
            copies, _ = _open_copy_directory(existing, settings, earlier)
            _check_room(copies, cluster_ids[0], size, 0)
    except PreflightError as error:
        return error
    return None


def _check_room(files: SnapshotDirectory, cluster: int, size: int, spare: int) -> None:
    """Raise PreflightError unless a snapshot fits once the partial files have been deleted."""
    files.ensure_writable()
    partial_files = snapshot_policy.select_partial_files(files.names(), cluster)
    _check_space(files, size, spare, files.total_size(partial_files))


def take_snapshot(
    etcd: Etcd,
    settings: SnapshotSettings,
    run: str,
    clock: Clock,
    tell: ProgressCallback = lambda node, step, what: None,
) -> dict[str, Any]:
    """Take a snapshot and verify the written file, or return a valid one of the same run.

    Its ``member`` is empty when an earlier call of the same run took the snapshot. Raises
    PreflightError when there is no space for it, UnreachableError when no member delivers a valid
    snapshot, QuorumError when the members are not one cluster.
    """
    members = etcd.members()
    problems = quorum.find_cluster_problems(members)
    if problems:
        raise QuorumError("cannot take a snapshot of etcd", problems=problems, log=LOG)
    sources = snapshot_policy.rank_sources(members, is_local)
    if not sources or sources[0].cluster_id is None:
        ill = [
            f"{item.title}: {item.error or 'not healthy'}" for item in quorum.list_voters(members)
        ]
        raise UnreachableError(
            "no voting etcd member is healthy, so no snapshot can be taken", problems=ill, log=LOG
        )
    cluster = sources[0].cluster_id
    files = SnapshotDirectory(settings.directory, "directory")
    files.prepare(create=True)
    files.remove(snapshot_policy.select_partial_files(files.names(), cluster))
    name = snapshot_policy.format_snapshot_name(cluster, run)
    found, member = _kept(files, name), ""
    if found is None:
        size = snapshot_policy.estimate_size(members)
        if size is None:
            raise UnreachableError(
                "no etcd member reports the size of its store, so the free space for a snapshot"
                " cannot be checked",
                log=LOG,
            )
        _check_space(files, size, snapshot_policy.SPARE_BYTES)
        deadline = clock.monotonic() + settings.timeout_s
        found, member = _first_sound(etcd, sources, files, name, deadline, clock, tell)
    copy = _copied(files, name, found, settings, cluster, tell) if settings.copy_to else {}
    files.remove(snapshot_policy.select_expired(files.names(), cluster, settings.keep, name))
    return {
        "path": str(files.path(name)),
        "bytes": found.size,
        "sha256": found.sha256,
        "revision": found.revision,
        "member": member,
        "copied_to": None,
        **copy,
    }


def _kept(files: SnapshotDirectory, name: str) -> VerifiedSnapshot | None:
    """Return the snapshot in a file; None if it is not there or not sound, and to be replaced."""
    if name not in files.names():
        return None
    try:
        return verify_snapshot(files.path(name))
    except (ConflictError, OSError):
        return None


def _check_space(files: SnapshotDirectory, size: int, spare: int, reclaimable: int = 0) -> None:
    free = files.free() + reclaimable
    if free < size + spare:
        raise PreflightError(
            f"{files.directory} has {format_size(free)} free, but the snapshot of etcd needs"
            f" {format_size(size)}"
            + (f", and {format_size(spare)} must stay free" if spare else ""),
            hint=(
                f"free space there, name another directory in {SWITCH}:{files.setting}, or keep"
                f" fewer ({SWITCH}:keep)"
            ),
        )


def _first_sound(
    etcd: Etcd,
    sources: Sequence[Member],
    files: SnapshotDirectory,
    name: str,
    deadline: float,
    clock: Clock,
    tell: ProgressCallback,
) -> tuple[VerifiedSnapshot, str]:
    """Return the first snapshot that verifies, and its member. The deadline is for all members."""
    problems = []
    for member in sources:
        if clock.monotonic() >= deadline:
            problems.append(f"{member.title}: was not asked because the time limit was reached")
            continue
        tell("", STEP, f"saving a snapshot of etcd member {member.name} to {files.path(name)}")
        try:
            snapshot = _download(etcd, member.client_url, files, name, deadline, clock, tell)
            return snapshot, member.name
        except (UnreachableError, ConflictError) as exc:
            problems.append(f"{member.title}: {exc.message}")
    raise UnreachableError(
        "no etcd member delivers a valid snapshot, so no member is added or removed",
        problems=problems,
        hint=f"fix these problems; to continue without a snapshot, set {SWITCH}:enabled: false",
        log=LOG,
    )


def _download(
    etcd: Etcd,
    url: str,
    files: SnapshotDirectory,
    name: str,
    deadline: float,
    clock: Clock,
    tell: ProgressCallback,
) -> VerifiedSnapshot:
    """Save and verify the snapshot of one member: through gRPC, or else through the JSON gateway.

    The gateway is slower, but it needs only HTTP/1.1 and reports etcd's errors as text.
    """
    etcd.catch_up(url)
    try:
        pieces = grpc_download.download(etcd, url, deadline - clock.monotonic(), clock)
        return files.save(name, pieces, verify_snapshot)
    except (UnreachableError, ConflictError) as exc:
        if clock.monotonic() >= deadline:
            raise
        tell("", STEP, f"retrying through etcd's slower JSON gateway: {exc.message}")
    # A member that has hung fails this within seconds, which leaves time for the other members.
    etcd.catch_up(url)
    pieces = gateway_download.download(etcd, url, deadline - clock.monotonic(), clock)
    return files.save(name, pieces, verify_snapshot)


def _copied(
    files: SnapshotDirectory,
    name: str,
    original: VerifiedSnapshot,
    settings: SnapshotSettings,
    cluster: int,
    tell: ProgressCallback,
) -> dict[str, str]:
    """Copy the file to the second directory and verify the copy; return its data for the report."""
    earlier = snapshot_policy.select_expired(files.names(), cluster, 1, name)
    place, warning = _open_copy_directory(files, settings, earlier)
    copy = {"copied_to": str(place.path(name))}
    if warning:
        copy["warning"] = warning
    place.remove(snapshot_policy.select_partial_files(place.names(), cluster))
    if _kept(place, name) != original:
        tell("", STEP, f"copying the snapshot to {place.directory}")
        _check_space(place, original.size, 0)
        place.save(name, read_chunks(files.path(name)), lambda path: _same(path, original))
    place.remove(snapshot_policy.select_expired(place.names(), cluster, settings.keep, name))
    return copy


def _open_copy_directory(
    files: SnapshotDirectory, settings: SnapshotSettings, earlier: Sequence[str]
) -> tuple[SnapshotDirectory, str | None]:
    """Validate the directory for copies; return it, and a warning if its mount is missing.

    ``earlier`` are the names of the snapshots of earlier runs, oldest first.
    """
    place = SnapshotDirectory(settings.copy_to or "", "copy_to")
    place.prepare(create=False)
    if place.is_beside(files):
        raise PreflightError(
            f"{place.directory} is on the same file system as {settings.directory}, "
            "so a copy there protects from nothing",
            hint=f"mount another file system there, or set {SWITCH}:copy_to to another directory",
        )
    if not (settings.copy_to_is_mount and place.is_on_root()):
        return place, None
    problem = f"{place.directory} is on the root file system: its mount is missing"
    hint = (
        f"mount it. If a plain directory is what you want: set {SWITCH}:copy_to_is_mount to false"
    )
    # A declaration that is older than the setting may mean the plain directory that has its
    # newest earlier snapshot. It may as well have filled a bare mount point.
    if not earlier or earlier[-1] not in place.names():
        raise PreflightError(problem, hint=hint)
    return place, f"{problem}, so the copy is lost with this host; {hint}"


def _same(path: Path, original: VerifiedSnapshot) -> None:
    if verify_snapshot(path) != original:
        raise ConflictError(
            f"{path} differs from the snapshot that was copied there",
            hint="check the file system there",
        )

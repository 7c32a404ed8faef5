"""Take an etcd snapshot before a command first adds or removes an etcd member.

The snapshot is the operator's last resort for restoring the cluster. One that cannot be restored is
worthless, so the command stops before the change unless a snapshot was both saved and verified. A
run saves at most one snapshot.
"""

from __future__ import annotations

import base64
import http.client
import json
import logging
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypedDict
from urllib.parse import urlsplit

from metalk8s_expand.cluster.etcd import quorum, snapshot_policy
from metalk8s_expand.cluster.etcd.client import JSON_HEADERS, Etcd
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.etcd.snapshot_files import (
    PILLAR_PATH,
    SnapshotDirectory,
    VerifiedSnapshot,
    read_chunks,
    verify_snapshot,
)
from metalk8s_expand.cluster.etcd.snapshot_policy import SnapshotSettings, format_size
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import (
    ConflictError,
    PreflightError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import to_notice
from metalk8s_expand.platform.parsing.addresses import is_ipv6
from metalk8s_expand.platform.sanitize import escape_control_chars

log = logging.getLogger(__name__)


# The step name in progress messages.
STEP = "snapshot"
# The time between two messages about a running download.
PROGRESS_INTERVAL_S = 15.0
LOG_LOCATION = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes"

# Called with the node name ("" for the whole cluster), the step name and a message.
SnapshotProgress = Callable[[str, str, str], object]

SNAPSHOT_PATH = "/v3/maintenance/snapshot"
# The download fails if the member sends no data for this long.
READ_TIMEOUT_S = 30.0
_READ_BYTES = 64 * 1024
# Each line of the response carries one chunk, and etcd's chunks are only 32 KiB.
_MAX_LINE_BYTES = 4 * 1024 * 1024


class _OptionalReportFields(TypedDict, total=False):
    # Present if the second copy was written to the root file system, which suggests that nothing is
    # mounted at the ``copy_to`` directory.
    warning: str


class SnapshotReport(_OptionalReportFields):
    """A saved snapshot, as it appears in JSON output and in reports."""

    path: str
    bytes: int
    sha256: str
    # The name of the etcd member that provided the snapshot. Empty if the file had already been
    # saved earlier in the same run.
    member: str
    # The path of the second copy, if ``copy_to`` is set.
    copied_to: str | None


def ignore_progress(node: str, step: str, message: str) -> None:
    """Discard a progress message."""


def predict_failure(settings: SnapshotSettings, members: Sequence[Member]) -> PreflightError | None:
    """Return the error that storing a snapshot or its copy would raise, without writing one."""
    cluster_ids = [member.cluster_id for member in members if member.cluster_id is not None]
    size = snapshot_policy.estimate_size(members)
    if not settings.enabled or not cluster_ids or size is None:
        return None
    cluster_id = cluster_ids[0]
    storage = SnapshotDirectory(settings.directory, "directory")
    try:
        existing = storage.nearest_existing()
        file_names = []
        if existing.directory == storage.directory:
            storage.ensure_usable(create=True)
            file_names = storage.list_names()
        existing.ensure_would_fit(cluster_id, size, snapshot_policy.SPARE_BYTES)
        if settings.copy_to:
            earlier = snapshot_policy.select_expired(file_names, cluster_id, keep=1, newest="")
            copy_storage, _ = _open_copy_directory(existing, settings, earlier)
            copy_storage.ensure_would_fit(cluster_id, size, spare=0)
    except PreflightError as error:
        return error
    return None


def take_snapshot(
    etcd: Etcd,
    settings: SnapshotSettings,
    run_id: str,
    clock: Clock,
    progress: SnapshotProgress = ignore_progress,
) -> SnapshotReport:
    """Save and verify an etcd snapshot, copy it if configured, and delete expired snapshots.

    ``run_id`` is part of the file name. If a valid snapshot with that name already exists, it is
    reused.

    Raises PreflightError if the snapshot cannot be stored, UnreachableError if no member provides a
    valid one, and QuorumError if etcd has an alarm or its members are not a single cluster.
    """
    members = etcd.members()
    problems = quorum.find_cluster_problems(members)
    if problems:
        raise QuorumError("cannot take a snapshot of etcd", problems=problems, log=LOG_LOCATION)
    sources = snapshot_policy.rank_members_for_download(members, is_local)
    if not sources or sources[0].cluster_id is None:
        raise UnreachableError(
            "no voting etcd member is healthy, so no snapshot can be taken",
            code="snapshot-no-healthy-member",
            problems=[
                to_notice(f"{voter.display_name}: {voter.error or 'not healthy'}")
                for voter in quorum.list_voters(members)
            ],
            log=LOG_LOCATION,
        )
    cluster_id = sources[0].cluster_id

    storage = SnapshotDirectory(settings.directory, "directory")
    storage.ensure_usable(create=True)
    storage.remove(snapshot_policy.select_partial_files(storage.list_names(), cluster_id))
    name = snapshot_policy.format_snapshot_name(cluster_id, run_id)
    snapshot = _verify_existing(storage, name)
    source_name = ""
    if snapshot is None:
        size = snapshot_policy.estimate_size(members)
        if size is None:
            raise UnreachableError(
                "no etcd member reports the size of its store, so the free space for a snapshot"
                " cannot be checked",
                code="snapshot-size-unknown",
                log=LOG_LOCATION,
            )
        storage.ensure_free_space(size, snapshot_policy.SPARE_BYTES)
        deadline = clock.monotonic() + settings.timeout_s
        attempts = _Download(etcd, storage, name, deadline, clock, progress)
        snapshot, source_name = attempts.try_members(sources)
    else:
        log.debug("etcd snapshot: reusing %s", storage.path(name))

    report: SnapshotReport = {
        "path": str(storage.path(name)),
        "bytes": snapshot.size,
        "sha256": snapshot.sha256,
        "member": source_name,
        "copied_to": None,
    }
    if settings.copy_to:
        copy_path, warning = _copy_snapshot(storage, name, snapshot, settings, cluster_id, progress)
        report["copied_to"] = str(copy_path)
        if warning:
            report["warning"] = warning
    _remove_expired(storage, cluster_id, settings.keep, name)
    return report


@dataclass(frozen=True)
class _Download:
    """The download of one snapshot file, which may be attempted from several members."""

    etcd: Etcd
    storage: SnapshotDirectory
    file_name: str
    # The monotonic time by which all attempts together must finish.
    deadline: float
    clock: Clock
    progress: SnapshotProgress

    def try_members(self, sources: Sequence[Member]) -> tuple[VerifiedSnapshot, str]:
        """Return the first snapshot that is saved and verified, and the name of its member."""
        path = self.storage.path(self.file_name)
        problems = []
        for member in sources:
            if self._compute_time_left() <= 0:
                problems.append(
                    f"{member.display_name}: skipped because the time limit was reached"
                )
                continue
            self.progress("", STEP, f"saving a snapshot of etcd member {member.name}")
            try:
                snapshot = self._save_from(member)
            except (UnreachableError, ConflictError) as exc:
                log.debug("etcd snapshot: member %x failed with %s", member.id, exc.code)
                problems.append(f"{member.display_name}: {exc.message}")
            else:
                log.debug("etcd snapshot: saved %s bytes from member %x", snapshot.size, member.id)
                self.progress("", STEP, f"saved {format_size(snapshot.size)} to {path}")
                return snapshot, member.name
        raise UnreachableError(
            "no etcd member delivers a valid snapshot, so no member is added or removed",
            code="snapshot-failed",
            problems=list(map(to_notice, problems)),
            hint=(
                f"fix these problems; to continue without a snapshot, set {PILLAR_PATH}:enabled:"
                " false"
            ),
            log=LOG_LOCATION,
        )

    def _save_from(self, member: Member) -> VerifiedSnapshot:
        url = member.client_url
        self.etcd.wait_until_caught_up(url)
        chunks = download(self.etcd, url, self._compute_time_left(), self.clock)
        reported_chunks = self._report_download(chunks, member.db_size or 0)
        return self.storage.save(self.file_name, reported_chunks, verify_snapshot)

    def _report_download(self, chunks: Iterable[bytes], total: int) -> Iterator[bytes]:
        """Pass the chunks on, and report regularly how much of ``total`` bytes has arrived."""
        received = 0
        is_slow = False
        reported_at = self.clock.monotonic()
        for chunk in chunks:
            yield chunk
            received += len(chunk)
            if self.clock.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
                is_slow = True
                amount = format_size(received)
                # The database may have grown since the member reported its size.
                if received <= total:
                    amount = (
                        f"{100 * received // max(total, 1)}% ({amount} of {format_size(total)})"
                    )
                self.progress("", STEP, f"downloaded {amount}")
                reported_at = self.clock.monotonic()
        if is_slow:
            self.progress("", STEP, "downloaded; verifying the file")

    def _compute_time_left(self) -> float:
        return self.deadline - self.clock.monotonic()


def _verify_existing(storage: SnapshotDirectory, name: str) -> VerifiedSnapshot | None:
    """Verify an existing snapshot file. Return None if it is missing or invalid."""
    if name not in storage.list_names():
        return None
    try:
        return verify_snapshot(storage.path(name))
    except (ConflictError, OSError):
        return None


def _remove_expired(storage: SnapshotDirectory, cluster_id: int, keep: int, newest: str) -> None:
    storage.remove(snapshot_policy.select_expired(storage.list_names(), cluster_id, keep, newest))


def _copy_snapshot(
    storage: SnapshotDirectory,
    name: str,
    original: VerifiedSnapshot,
    settings: SnapshotSettings,
    cluster_id: int,
    progress: SnapshotProgress,
) -> tuple[Path, str | None]:
    """Copy and verify a snapshot, and delete expired copies. Return the path and any warning."""
    earlier = snapshot_policy.select_expired(storage.list_names(), cluster_id, keep=1, newest=name)
    destination, warning = _open_copy_directory(storage, settings, earlier)
    destination.remove(snapshot_policy.select_partial_files(destination.list_names(), cluster_id))
    if _verify_existing(destination, name) != original:
        progress("", STEP, f"copying the snapshot to {destination.directory}")
        destination.ensure_free_space(original.size, spare=0)
        chunks = read_chunks(storage.path(name))
        destination.save(name, chunks, lambda path: _verify_copy(path, original))
    _remove_expired(destination, cluster_id, settings.keep, name)
    return destination.path(name), warning


def _open_copy_directory(
    storage: SnapshotDirectory, settings: SnapshotSettings, earlier: Sequence[str]
) -> tuple[SnapshotDirectory, str | None]:
    """Return the directory for the second copy and any warning, or raise PreflightError.

    ``earlier`` lists the file names of the previous snapshots, oldest first.
    """
    destination = SnapshotDirectory(settings.copy_to or "", "copy_to")
    destination.ensure_usable(create=False)
    if destination.is_on_same_filesystem(storage):
        raise PreflightError(
            f"{destination.directory} is on the same file system as {settings.directory}, "
            "so a copy there gives no protection",
            code="snapshot-copy-same-filesystem",
            hint=(
                f"mount another file system there, or set {PILLAR_PATH}:copy_to to another"
                " directory"
            ),
        )
    if not (settings.copy_to_is_mount and destination.is_on_root()):
        return destination, None

    problem = f"{destination.directory} is on the root file system: its mount is missing"
    hint = (
        f"mount it. If a plain directory is what you want: set {PILLAR_PATH}:copy_to_is_mount to"
        " false"
    )
    # Fail unless the previous snapshot was also copied here. If it was, the operator may have
    # chosen a plain directory before copy_to_is_mount existed. The mount may also have been
    # missing then, so still warn.
    if not earlier or earlier[-1] not in destination.list_names():
        raise PreflightError(problem, code="snapshot-copy-not-mounted", hint=hint)
    return destination, f"{problem}, so the copy is lost with this host; {hint}"


def _verify_copy(path: Path, original: VerifiedSnapshot) -> None:
    if verify_snapshot(path) != original:
        raise ConflictError(
            f"{path} differs from the snapshot that was copied there",
            code="snapshot-copy-mismatch",
            hint="check the file system there",
        )


def download(etcd: Etcd, url: str, timeout: float, clock: Clock) -> Iterator[bytes]:
    """Stream a member's snapshot. After an UnreachableError, discard what has been received.

    The last chunk is the SHA-256, which is the only proof that the snapshot is complete.
    """
    log.debug("etcd: POST %s%s", escape_control_chars(url), SNAPSHOT_PATH)
    deadline = clock.monotonic() + timeout
    connection = etcd.connect(url, max(1.0, min(READ_TIMEOUT_S, timeout)))
    # Not zero, so that an empty response counts as incomplete.
    remaining_bytes = 1
    try:
        for line in _read_lines(connection, url, deadline, clock):
            chunk, remaining_bytes = _decode_line(line, url)
            yield chunk
    except (OSError, http.client.HTTPException) as exc:
        message = f"etcd at {url} aborted the snapshot: {exc or type(exc).__name__}"
        raise UnreachableError(message, code="snapshot-interrupted") from exc
    finally:
        connection.close()
    if remaining_bytes:
        message = f"etcd at {url} ended the snapshot before it was complete"
        raise UnreachableError(message, code="snapshot-interrupted")


def is_local(url: str) -> bool:
    """Return whether the URL points to an address of this host, by trying to bind to it."""
    host = urlsplit(url).hostname or ""
    family = socket.AF_INET6 if is_ipv6(host) else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as listener:
        try:
            listener.bind((host, 0))
        except OSError:
            return False
        return True


def _read_lines(
    connection: http.client.HTTPSConnection, url: str, deadline: float, clock: Clock
) -> Iterator[bytes]:
    """Request the snapshot and yield the non-empty lines of the response."""
    connection.request("POST", SNAPSHOT_PATH, "{}", JSON_HEADERS)
    response = connection.getresponse()
    if response.status != 200:
        text = response.read(300).decode("utf-8", "replace")
        message = f"etcd at {url} did not send a snapshot: {response.status} {text}"
        raise UnreachableError(message, code="snapshot-failed")
    partial_line = b""
    while data := response.read1(_READ_BYTES):
        *lines, partial_line = (partial_line + data).split(b"\n")
        yield from filter(None, lines)
        if clock.monotonic() > deadline:
            raise UnreachableError(
                f"etcd at {url} did not complete its snapshot in time",
                code="snapshot-timeout",
                hint="raise etcd_snapshot:timeout_s",
            )
        if len(partial_line) > _MAX_LINE_BYTES:
            message = f"etcd at {url} sent a response that is not a snapshot"
            raise UnreachableError(message, code="etcd-invalid-response")
    if partial_line:
        yield partial_line


def _decode_line(line: bytes, url: str) -> tuple[bytes, int]:
    """Return the chunk in one JSON message, and the number of bytes still to come."""
    try:
        message = json.loads(line)
        if "error" in message:
            error = message["error"]
            text = f"etcd at {url} aborted the snapshot: {error.get('message', error)}"
            raise UnreachableError(text, code="snapshot-interrupted")
        result = message["result"]
        chunk = base64.b64decode(result.get("blob", ""), validate=True)
        return chunk, int(result.get("remaining_bytes", 0))
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        text = f"etcd at {url} sent a response that is not a snapshot: {line[:100]!r}"
        raise UnreachableError(text, code="etcd-invalid-response") from exc

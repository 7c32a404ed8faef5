"""The files and the process of this host's etcd member."""

from __future__ import annotations

import http.client
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from metalk8s_expand.cluster.etcd.members import PEER_PORT
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.parsing import protobuf
from metalk8s_expand.platform.parsing.addresses import is_ipv6
from metalk8s_expand.platform.remote.reset.files import find_missing_mount
from metalk8s_expand.platform.remote.reset.host import Host
from metalk8s_expand.platform.remote.reset.paths import MOUNT_RECORD_NAME

log = logging.getLogger(__name__)


# etcd defines the format of its write-ahead log (WAL) in ``server/storage/wal``.
# The metadata record is within this many bytes from the start of a WAL file.
_WAL_HEADER_BYTES = 512

# Each record follows an 8-byte, little-endian frame header. The lower seven bytes are the record's
# length. If the top bit of the highest byte is set, its lowest three bits are the padding's length.
_FRAME_HEADER_BYTES = 8
_METADATA_RECORD_TYPE = 1
# Protobuf field numbers of a record.
_TYPE_FIELD = 1
_DATA_FIELD = 3
# Protobuf field numbers of the metadata.
_MEMBER_ID_FIELD = 1
_CLUSTER_ID_FIELD = 2

# etcd serves its metrics here as soon as it starts, before it serves clients.
METRICS_ENDPOINT = ("127.0.0.1", 2381)
METRICS_TIMEOUT_S = 1.0
MAX_METRICS_BYTES = 4 << 20
PROC = Path("/proc")
# A proposal normally takes milliseconds. The delay keeps a slow one from causing a restart.
STALL_THRESHOLD_S = 0.25
# A startup that takes longer has a problem, which the other members may be able to report.
GRACE_PERIOD_S = 10.0
# A learner whose link is slower than the cluster's writes would receive data forever.
MAX_CATCH_UP_S = 3600.0

_METRIC_PREFIX = "etcd_"


class MemberIdentity(NamedTuple):
    member_id: int
    cluster_id: int


class MemberFiles:
    """The data directory, configuration file and static Pod manifest of the local etcd member."""

    def __init__(self, data_dir: str, config: str, manifest: str, address: str) -> None:
        self.data = Path(data_dir)
        self.config = Path(config)
        self.manifest = Path(manifest)
        self._address = address

    @property
    def _wal_directory(self) -> Path:
        return self.data / "member" / "wal"

    @property
    def _mount_record(self) -> Path:
        return self.config.with_name(MOUNT_RECORD_NAME)

    def has_data(self) -> bool:
        """Return whether the member has a write-ahead log, that is, whether it has ever started."""
        return self._wal_directory.is_dir() and any(self._wal_directory.iterdir())

    def measure_database(self) -> int:
        """Return the bytes written to the database, and to a snapshot that is being received."""
        size = 0
        for path in self.data.glob("member/snap/*"):
            # etcd renames a snapshot once it is complete.
            with suppress(OSError):
                status = path.stat()
                # etcd extends the file in advance, and XFS allocates blocks in advance.
                size += min(status.st_size, status.st_blocks * 512)
        return size

    def read_identity(self) -> MemberIdentity | None:
        """Return the member and cluster IDs in the write-ahead log, or None if it is unreadable."""
        for path in sorted(self._wal_directory.glob("*.wal")):
            with suppress(OSError, ValueError, LookupError, TypeError), path.open("rb") as stream:
                return _parse_identity(stream.read(_WAL_HEADER_BYTES))
        return None

    def find_missing_mount(self) -> str | None:
        """Return the mount point that should hold etcd's data but is not mounted, or None.

        The expected mount points come from /etc/fstab and from ``record_mount``.
        """
        host = Host({})  # type: ignore[no-untyped-call]
        mount_point: str = find_missing_mount(  # type: ignore[no-untyped-call]
            host, os.path.realpath(self.data), str(self._mount_record)
        )
        return mount_point or None

    def record_mount(self) -> None:
        """Write the data directory's mount point to a file next to etcd's configuration.

        ``find_missing_mount`` reads it to tell an unmounted disk from lost data.
        """
        mount_point = Path(os.path.realpath(self.data))
        while not mount_point.is_mount():
            mount_point = mount_point.parent
        record = f"{mount_point}\n"
        if not self._mount_record.exists() or self._mount_record.read_text() != record:
            self._mount_record.write_text(record)

    def has_config(self) -> bool:
        return self.config.is_file()

    def is_listening(self) -> bool:
        """Return whether a process accepts connections on the member's peer port."""
        family = socket.AF_INET6 if is_ipv6(self._address) else socket.AF_INET
        with socket.socket(family) as probe:
            probe.settimeout(1)
            return probe.connect_ex((self._address, PEER_PORT)) == 0

    def move_data_to_backup(self) -> str | None:
        """Move etcd's ``member`` directory into ``stale-TIMESTAMP`` in the data directory.

        Return the path of that backup directory, or None if there is no data.
        """
        member_directory = self.data / "member"
        if not member_directory.exists():
            return None
        backup = self.data / f"stale-{int(time.time())}"
        log.debug("Moving stale etcd data to %s", backup)
        backup.mkdir(mode=0o700)
        os.rename(member_directory, backup / "member")
        return str(backup)

    def remove_manifest(self) -> bool:
        """Delete the static Pod manifest, which stops etcd. Return whether it existed."""
        if not self.manifest.exists():
            return False
        log.debug("Removing the static Pod manifest %s", self.manifest)
        self.manifest.unlink()
        return True

    def read_config(self) -> dict[str, object]:
        """Return etcd's current configuration, which is empty if there is no file."""
        import yaml

        if not self.config.is_file():
            return {}
        config = yaml.safe_load(self.config.read_text(encoding="utf-8"))
        return config if isinstance(config, dict) else {}

    def write_config(self, config: Mapping[str, object]) -> None:
        import yaml

        replace_file(self.config, yaml.safe_dump(config, sort_keys=True), 0o600)


def _parse_identity(wal: bytes) -> MemberIdentity | None:
    """Return the IDs in the first metadata record, or None if there is no such record.

    Corrupt data may raise ValueError or KeyError.
    """
    while len(wal) > _FRAME_HEADER_BYTES:
        length = int.from_bytes(wal[:7], "little")
        padding = wal[7] & 0x7 if wal[7] & 0x80 else 0
        record_end = _FRAME_HEADER_BYTES + length
        record = protobuf.decode_message(wal[_FRAME_HEADER_BYTES:record_end])
        if record.integers.get(_TYPE_FIELD) == _METADATA_RECORD_TYPE:
            metadata = protobuf.decode_message(record.strings[_DATA_FIELD]).integers
            return MemberIdentity(metadata[_MEMBER_ID_FIELD], metadata[_CLUSTER_ID_FIELD])
        if length == 0:
            return None
        wal = wal[record_end + padding :]
    return None


@dataclass(frozen=True)
class StartupStatus:
    """The startup progress of an etcd member, according to its metrics."""

    # The member does not serve clients yet, so a request to it would block. A busy voter may
    # briefly give the same impression.
    starting: bool = False
    # The member is a learner that waits for an entry that it has already received in a snapshot.
    stalled: bool = False
    # The size of the Raft messages that the process has received.
    received_bytes: int = 0


class LocalServer:
    """The etcd process on this host, identified by the configuration file on its command line."""

    def __init__(self, config: str) -> None:
        self._command = ["etcd", f"--config-file={config}"]

    def read_status(self) -> StartupStatus:
        """Fetch the metrics, and return the startup progress that they show.

        A process whose metrics are unavailable counts as starting: etcd opens its client port
        before its metrics port, and a client request could block for the whole startup.
        """
        connection = http.client.HTTPConnection(*METRICS_ENDPOINT, timeout=METRICS_TIMEOUT_S)
        try:
            connection.request("GET", "/metrics")
            body = connection.getresponse().read(MAX_METRICS_BYTES)
        except (OSError, http.client.HTTPException):
            return StartupStatus(starting=True)
        finally:
            connection.close()
        return parse_startup_status(body.decode(errors="replace"))

    def terminate(self) -> bool:
        """Send SIGTERM to the local etcd, which the kubelet then restarts.

        Return False if no such process was running.
        """
        was_running = False
        for process_directory in PROC.glob("[0-9]*"):
            # The process may exit at any time.
            with suppress(OSError):
                cmdline = (process_directory / "cmdline").read_text(errors="replace")
                if cmdline.rstrip("\0").split("\0") == self._command:
                    os.kill(int(process_directory.name), signal.SIGTERM)
                    was_running = True
        return was_running


@dataclass
class StartupMonitor:
    """Tracks the startup of the local learner, and restarts it at most once if it stalls.

    A starting member proposes a Raft entry with its name, and serves no clients until it has
    applied that entry. If a learner receives a snapshot that already contains the entry, it never
    sees the entry being applied. It then stalls until the proposal times out, after five seconds
    plus twice the election timeout. See ``publishV3`` in
    https://github.com/etcd-io/etcd/blob/v3.6.11/server/etcdserver/server.go#L1804

    A learner does not vote, so restarting it cannot affect quorum. The kubelet restarts a container
    at once the first time it exits, so a restart takes one second, compared with seven for waiting.
    """

    server: LocalServer
    clock: Clock
    # Called before a restart. Raises if a newer run has worked on this host.
    ensure_not_superseded: Callable[[], object]
    # Whether this monitor has restarted the learner.
    restarted: bool = False
    # Bytes received while catching up. The member serves clients only once it has caught up.
    catch_up_bytes: int = field(default=0, init=False)
    _received_bytes: int = field(default=0, init=False)
    _starting_since: float | None = field(default=None, init=False)
    _stalled_since: float | None = field(default=None, init=False)

    def poll(self) -> bool:
        """Restart the learner if it is stalled, and return whether to keep waiting for its startup.

        The result is False once the member serves clients or has been starting for
        ``GRACE_PERIOD_S`` seconds.
        """
        status = self.server.read_status()
        now = self.clock.monotonic()
        if not status.stalled:
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        elif now - self._stalled_since >= STALL_THRESHOLD_S and not self.restarted:
            self.ensure_not_superseded()
            log.debug("Restarting the local etcd learner, whose startup is stalled")
            self.restarted = self.server.terminate()

        if not status.starting:
            return False
        if self._starting_since is None:
            self._starting_since = now
        if status.received_bytes and now - self._starting_since < MAX_CATCH_UP_S:
            # A restart resets the counter.
            self.catch_up_bytes += max(0, status.received_bytes - self._received_bytes)
            self._received_bytes = status.received_bytes
        return now - self._starting_since < GRACE_PERIOD_S


def parse_startup_status(text: str) -> StartupStatus:
    metrics = _sum_metrics(text)
    if not metrics:
        return StartupStatus()
    is_learner = metrics.get("server_is_learner") == 1
    has_leader = metrics.get("server_has_leader") == 1
    # This does not depend on ``is_learner``: a member only learns its role from its first entries.
    awaits_proposal = has_leader and metrics.get("server_proposals_pending", 0) >= 1
    has_applied_snapshot = (
        metrics.get("network_snapshot_receive_success", 0) >= 1
        and metrics.get("server_snapshot_apply_in_progress_total") == 0
    )
    return StartupStatus(
        starting=awaits_proposal or not has_leader,
        stalled=is_learner and awaits_proposal and has_applied_snapshot,
        received_bytes=int(metrics.get("network_peer_received_bytes_total", 0)),
    )


def _sum_metrics(text: str) -> dict[str, float]:
    """Return each etcd metric, summed over its labels and named without the ``etcd_`` prefix."""
    metrics: dict[str, float] = {}
    for line in text.splitlines():
        series, _, value = line.rpartition(" ")
        if series.startswith(_METRIC_PREFIX):
            name = series.partition("{")[0].removeprefix(_METRIC_PREFIX)
            with suppress(ValueError):
                metrics[name] = metrics.get(name, 0.0) + float(value)
    return metrics

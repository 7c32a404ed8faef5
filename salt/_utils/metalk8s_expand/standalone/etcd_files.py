"""The files of an etcd member on the host that this code runs on.

The start of the etcd member on the host that this code runs on. A learner whose start waits for an
answer that was lost is restarted. It has no vote, so that costs no quorum. The kubelet restarts a
container that ends for the first time at once, which takes one second instead of seven.
"""

from __future__ import annotations

import http.client
import os
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from metalk8s_expand.clients.clock import Clock
from metalk8s_expand.clients.files import replace_file
from metalk8s_expand.etcd.members import PEER_PORT
from metalk8s_expand.parsing.addresses import is_ipv6
from metalk8s_expand.remote import reset_host

# The bytes at the beginning of a write-ahead log that have its metadata.
_HEAD = 512
# Types of the log's records (server/storage/wal of etcd), and fields of its messages.
_METADATA = 1
_TYPE = 1
_DATA = 3
_MEMBER = 1
_CLUSTER = 2
# etcd serves its metrics here as soon as it starts, before it serves clients.
METRICS = ("127.0.0.1", 2381)
PREFIX = "etcd_"
MAX_BYTES = 4 << 20
TIMEOUT_S = 1.0
PROC = Path("/proc")
# Answers take milliseconds. One that is late is not lost.
LOST_AFTER_S = 0.25
# A start that takes longer has a problem, which the other members may know.
GRACE_PERIOD_S = 10.0


class MemberFiles:
    """Data directory, configuration and static Pod manifest of the local etcd member."""

    def __init__(self, data_dir: str, config: str, manifest: str, address: str) -> None:
        self.data = Path(data_dir)
        self.config = Path(config)
        self.manifest = Path(manifest)
        self._address = address

    def has_data(self) -> bool:
        """Return whether the member has a write-ahead log, that is, whether it has ever started."""
        wal = self.data / "member" / "wal"
        return wal.is_dir() and any(wal.iterdir())

    def identity(self) -> tuple[int, int] | None:
        """Return the IDs of the member and of the cluster whose data this is, None if unknown."""
        for path in sorted((self.data / "member" / "wal").glob("*.wal")):
            with suppress(OSError, ValueError, LookupError, TypeError), path.open("rb") as stream:
                return _identity(stream.read(_HEAD))
        return None

    def unmounted(self) -> str:
        """Return the mount point of the data that is not mounted now, empty if none is missing."""
        host = reset_host.Host({})  # type: ignore[no-untyped-call]
        missing: str = reset_host.unmounted(  # type: ignore[no-untyped-call]
            host, os.path.realpath(self.data), str(self._mount_record)
        )
        return missing

    def record_mount(self) -> None:
        """Record where the file system of the data is mounted, so that its absence is noticed."""
        point = Path(os.path.realpath(self.data))
        while not point.is_mount():
            point = point.parent
        if not self._mount_record.exists() or self._mount_record.read_text() != f"{point}\n":
            self._mount_record.write_text(f"{point}\n")

    @property
    def _mount_record(self) -> Path:
        return self.config.with_name(reset_host.MOUNT_RECORD)

    def has_config(self) -> bool:
        """Return whether an earlier run wrote a configuration."""
        return self.config.is_file()

    def is_listening(self) -> bool:
        """Return whether a process still serves the peer port."""
        with socket.socket(socket.AF_INET6 if is_ipv6(self._address) else socket.AF_INET) as probe:
            probe.settimeout(1)
            return probe.connect_ex((self._address, PEER_PORT)) == 0

    def set_aside(self) -> str | None:
        """Rename old data without deleting it; return the new path, or None if there is no data."""
        member = self.data / "member"
        if not member.exists():
            return None
        target = self.data / f"stale-{int(time.time())}"
        target.mkdir(mode=0o700)
        os.rename(member, target / "member")
        return str(target)

    def withdraw_manifest(self) -> bool:
        """Remove the static Pod manifest from the kubelet; return whether there was one."""
        if not self.manifest.exists():
            return False
        self.manifest.unlink()
        return True

    def read_config(self) -> dict[str, Any]:
        """Return the existing configuration, empty if there is none."""
        import yaml

        if not self.config.is_file():
            return {}
        value = yaml.safe_load(self.config.read_text(encoding="utf-8"))
        return value if isinstance(value, dict) else {}

    def write_config(self, settings: dict[str, Any]) -> None:
        """Write etcd's configuration file atomically, readable by root only."""
        import yaml

        replace_file(self.config, yaml.safe_dump(settings, sort_keys=True), 0o600)


def _identity(log: bytes) -> tuple[int, int] | None:
    """Return the IDs of member and cluster in the first metadata record of a write-ahead log.

    Before each record stand 8 bytes: its length in the lower 7, its padding in the highest.
    """
    while len(log) > 8:
        length = int.from_bytes(log[:7], "little")
        padding = log[7] & 0x7 if log[7] & 0x80 else 0
        record = _fields(log[8 : 8 + length])
        if record.get(_TYPE) == _METADATA:
            metadata = _fields(record[_DATA])
            return metadata[_MEMBER], metadata[_CLUSTER]
        if not length:
            return None
        log = log[8 + length + padding :]
    return None


def _fields(message: Any) -> dict[int, Any]:
    """Return the numbers and the byte strings of a protobuf message by field."""
    fields: dict[int, Any] = {}
    at = 0
    while at < len(message):
        key, at = _number(message, at)
        value, at = _number(message, at)
        if key & 0x7 == 2:
            value, at = message[at : at + value], at + value
        elif key & 0x7:
            raise ValueError(f"the field {key >> 3} has an unknown type")
        fields[key >> 3] = value
    return fields


def _number(message: bytes, at: int) -> tuple[int, int]:
    """Return the variable-length number at an offset, and the offset after it."""
    value = shift = 0
    while message[at] & 0x80:
        value |= (message[at] & 0x7F) << shift
        shift, at = shift + 7, at + 1
    return value | message[at] << shift, at + 1


@dataclass
class LearnerStart:
    """The start of the local learner, which is restarted once at most.

    ``admit`` raises if this run may no longer change the host.
    """

    server: LocalServer
    clock: Clock
    admit: Callable[[], object]
    restarted: bool = False
    _starting_since: float | None = field(default=None, init=False)
    _lost_since: float | None = field(default=None, init=False)

    def is_starting(self) -> bool:
        """Return whether the member starts, so that a request to it would only wait.

        Restart the learner if it has waited in vain for a while.
        """
        start, now = self.server.start(), self.clock.monotonic()
        if not start.lost:
            self._lost_since = None
        elif self._lost_since is None:
            self._lost_since = now
        elif now - self._lost_since >= LOST_AFTER_S and not self.restarted:
            self.admit()
            self.restarted = self.server.end()
        if not start.starting:
            return False
        if self._starting_since is None:
            self._starting_since = now
        return now - self._starting_since < GRACE_PERIOD_S


class LocalServer:
    """An etcd process, known by the configuration file on its command line."""

    def __init__(self, config: str) -> None:
        self._command = ["etcd", f"--config-file={config}"]

    def start(self) -> MemberStart:
        """Return what its metrics say about its start.

        A process that does not answer yet starts: etcd opens the port of its clients before that of
        its metrics, and a request to it may wait for as long as the start takes.
        """
        connection = http.client.HTTPConnection(*METRICS, timeout=TIMEOUT_S)
        try:
            connection.request("GET", "/metrics")
            answer = connection.getresponse().read(MAX_BYTES)
        except (OSError, http.client.HTTPException):
            return MemberStart(starting=True)
        finally:
            connection.close()
        return member_start(answer.decode(errors="replace"))

    def end(self) -> bool:
        """End the process, and return whether there was one. The kubelet starts it again."""
        ended = False
        for entry in PROC.glob("[0-9]*"):
            # It may end by itself meanwhile.
            with suppress(OSError):
                words = (entry / "cmdline").read_text(errors="replace").rstrip("\0").split("\0")
                if words == self._command:
                    os.kill(int(entry.name), signal.SIGTERM)
                    ended = True
        return ended


@dataclass(frozen=True)
class MemberStart:
    """What the metrics of a member say about its start.

    A member that starts sends its name to the leader, and serves no client before it has seen that
    entry. A request to it would wait as long: it is ``starting``. A busy voter may look the same
    for a moment.

    If it receives a snapshot that has the entry already, the answer is ``lost``. Then it waits
    until its time is up: five seconds and twice the election timeout (etcd 3.6, ``publishV3`` in
    etcdserver/server.go).
    """

    starting: bool = False
    lost: bool = False


def member_start(text: str) -> MemberStart:
    """Return what etcd's metrics, in the format of Prometheus, say about the start."""
    # The sum of each metric over its labels, by its name without the prefix.
    values: dict[str, float] = {}
    for line in text.splitlines():
        series, _, value = line.rpartition(" ")
        if series.startswith(PREFIX):
            name = series.partition("{")[0].removeprefix(PREFIX)
            with suppress(ValueError):
                values[name] = values.get(name, 0.0) + float(value)
    if not values:
        return MemberStart()
    learner = values.get("server_is_learner") == 1
    led = values.get("server_has_leader") == 1
    # Before the first entries, a learner does not know yet that it is one.
    waits = led and values.get("server_proposals_pending", 0) >= 1
    restored = (
        values.get("network_snapshot_receive_success", 0) >= 1
        and values.get("server_snapshot_apply_in_progress_total") == 0
    )
    return MemberStart(starting=waits or not led, lost=learner and waits and restored)

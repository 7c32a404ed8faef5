"""Access the files of this host's etcd member."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from metalk8s_expand.cluster.etcd.members import PEER_PORT
from metalk8s_expand.platform.files import replace_file
from metalk8s_expand.platform.parsing import protobuf
from metalk8s_expand.platform.parsing.addresses import is_ipv6
from metalk8s_expand.platform.remote import reset_host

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
        return self.config.with_name(reset_host.MOUNT_RECORD_NAME)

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
        host = reset_host.Host({})  # type: ignore[no-untyped-call]
        mount_point: str = reset_host.find_missing_mount(  # type: ignore[no-untyped-call]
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

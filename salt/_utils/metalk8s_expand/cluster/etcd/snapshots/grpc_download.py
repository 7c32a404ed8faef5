"""Download an etcd snapshot through the gRPC API, as etcdctl does.

The JSON gateway delivers the same bytes, but encoding and decoding them costs etcd and the client
several times as much CPU time.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from urllib.parse import urlsplit

from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT
from metalk8s_expand.cluster.etcd.snapshots import gateway_download
from metalk8s_expand.cluster.etcd.snapshots.bbolt import HASH_BYTES
from metalk8s_expand.cluster.etcd.snapshots.grpc_stream import ProtocolError, read_messages
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing import protobuf
from metalk8s_expand.platform.sanitize import escape_control_chars, quote_error

log = logging.getLogger(__name__)

METHOD = "/etcdserverpb.Maintenance/Snapshot"
# Field numbers of etcdserverpb.SnapshotResponse.
_REMAINING_BYTES = 2
_BLOB = 3


def download(etcd: Etcd, url: str, timeout: float, clock: Clock) -> Iterator[bytes]:
    """Stream the snapshot of the etcd member at this URL. The last chunk is the snapshot's SHA-256.

    Raises UnreachableError if the stream is incomplete, is malformed, or takes longer than
    ``timeout`` seconds. The caller must then discard what it has received. Even after a successful
    download, the caller must verify the hash.
    """
    log.debug("etcd: gRPC call %s%s", escape_control_chars(url), METHOD)
    deadline = clock.monotonic() + timeout
    check_deadline = partial(gateway_download.check_deadline, url, deadline, clock)
    endpoint = urlsplit(url)
    address = (endpoint.hostname or "", endpoint.port or CLIENT_PORT)
    socket_timeout = gateway_download.compute_socket_timeout(timeout)
    try:
        context = etcd.create_tls_context()
        messages = read_messages(address, context, METHOD, socket_timeout, check_deadline)
        with closing(messages):
            yield from _extract_blobs(messages)
    except (OSError, ProtocolError) as exc:
        raise UnreachableError(
            f"the gRPC snapshot of etcd at {url} failed: {quote_error(exc)}",
            code="snapshot-interrupted",
        ) from exc


def _extract_blobs(messages: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the snapshot bytes that each encoded SnapshotResponse message carries.

    etcd counts the remaining bytes of the database down to zero, then sends the hash in a separate
    message. Raises ProtocolError if the stream ends in any other way, which means the call failed.
    """
    database_complete = False
    hash_received = False
    for message in messages:
        blob, remaining_bytes = _decode_response(message)
        hash_received = database_complete and len(blob) == HASH_BYTES
        database_complete = remaining_bytes == 0
        yield blob
    if not hash_received:
        raise ProtocolError("the stream ended before the hash of the database")


def _decode_response(message: bytes) -> tuple[bytes, int]:
    """Return the fields ``blob`` and ``remaining_bytes`` of a SnapshotResponse."""
    try:
        response = protobuf.decode_message(message)
    except ValueError as error:
        raise ProtocolError(str(error)) from error
    return response.strings.get(_BLOB, b""), response.integers.get(_REMAINING_BYTES, 0)

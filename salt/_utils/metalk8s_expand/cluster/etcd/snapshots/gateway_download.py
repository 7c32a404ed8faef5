"""Download an etcd snapshot through etcd's gRPC gateway, which serves its API as JSON."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.addresses import is_ipv6
from metalk8s_expand.platform.sanitize import escape_control_chars

log = logging.getLogger(__name__)

SNAPSHOT_PATH = "/v3/maintenance/snapshot"
# The download fails if the member sends no data for this long.
READ_TIMEOUT_S = 30.0
_READ_BYTES = 64 * 1024
# Each line of the response carries one chunk, and etcd's chunks are only 32 KiB.
_MAX_LINE_BYTES = 4 * 1024 * 1024


def download(etcd: Etcd, url: str, timeout: float, clock: Clock) -> Iterator[bytes]:
    """Stream the snapshot of the etcd member at this URL. The last chunk is the snapshot's SHA-256.

    Raises UnreachableError if the stream is interrupted, is malformed, or takes longer than
    ``timeout`` seconds. The caller must then discard what it has received. Even after a successful
    download, the caller must verify the hash, which is the only proof that the snapshot is
    complete.
    """
    log.debug("etcd: POST %s%s", escape_control_chars(url), SNAPSHOT_PATH)
    deadline = clock.monotonic() + timeout
    endpoint = urlsplit(url)
    connection = http.client.HTTPSConnection(
        endpoint.hostname or "",
        endpoint.port or CLIENT_PORT,
        timeout=max(1.0, min(READ_TIMEOUT_S, timeout)),
        context=etcd.get_tls_context(),
    )
    # Not zero, so that an empty response counts as incomplete.
    remaining_bytes = 1
    try:
        for line in _read_lines(connection, url, deadline, clock):
            chunk, remaining_bytes = _decode_line(line, url)
            yield chunk
    except (OSError, http.client.HTTPException) as exc:
        raise UnreachableError(
            f"etcd at {url} aborted the snapshot: {exc or type(exc).__name__}",
            code="snapshot-interrupted",
        ) from exc
    finally:
        connection.close()
    if remaining_bytes:
        raise UnreachableError(
            f"etcd at {url} ended the snapshot before it was complete",
            code="snapshot-interrupted",
        )


def _check_deadline(url: str, deadline: float, clock: Clock) -> None:
    """Raise UnreachableError if the download from this URL has run past its deadline."""
    if clock.monotonic() > deadline:
        raise UnreachableError(
            f"etcd at {url} did not complete its snapshot in time",
            code="snapshot-timeout",
            hint="raise etcd_snapshot:timeout_s",
        )


def is_local(url: str) -> bool:
    """Return whether the URL points to an address of this host, by trying to bind to it."""
    host = urlsplit(url).hostname or ""
    family = socket.AF_INET6 if is_ipv6(host) else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
        return True


def _read_lines(
    connection: http.client.HTTPSConnection, url: str, deadline: float, clock: Clock
) -> Iterator[bytes]:
    """Request the snapshot and yield the non-empty lines of the response."""
    connection.request("POST", SNAPSHOT_PATH, "{}", {"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status != 200:
        text = response.read(300).decode("utf-8", "replace")
        raise UnreachableError(
            f"etcd at {url} did not send a snapshot: {response.status} {text}",
            code="snapshot-failed",
        )
    partial_line = b""
    while data := response.read1(_READ_BYTES):
        *lines, partial_line = (partial_line + data).split(b"\n")
        yield from filter(None, lines)
        _check_deadline(url, deadline, clock)
        if len(partial_line) > _MAX_LINE_BYTES:
            raise UnreachableError(
                f"etcd at {url} sent a response that is not a snapshot",
                code="etcd-invalid-response",
            )
    if partial_line:
        yield partial_line


def _decode_line(line: bytes, url: str) -> tuple[bytes, int]:
    """Return the chunk in one JSON message, and the number of bytes still to come."""
    try:
        message = json.loads(line)
        if "error" in message:
            error = message["error"]
            raise UnreachableError(
                f"etcd at {url} aborted the snapshot: {error.get('message', error)}",
                code="snapshot-interrupted",
            )
        result = message["result"]
        chunk = base64.b64decode(result.get("blob", ""), validate=True)
        return chunk, int(result.get("remaining_bytes", 0))
    except (ValueError, KeyError, TypeError, AttributeError) as exc:
        raise UnreachableError(
            f"etcd at {url} sent a response that is not a snapshot: {line[:100]!r}",
            code="etcd-invalid-response",
        ) from exc

"""Download an etcd snapshot through etcd's gRPC gateway, which serves its API as JSON."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

from metalk8s_expand.cluster.etcd.client import JSON_HEADERS, Etcd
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

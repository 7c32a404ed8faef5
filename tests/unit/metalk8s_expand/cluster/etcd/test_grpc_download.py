"""Test the gRPC snapshot download against a scripted HTTP/2 server.

``tests/integration/test_snapshot.py`` runs it against a real etcd.
"""

from __future__ import annotations

import socket
import ssl
import tracemalloc
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.etcd.snapshots import gateway_download, grpc_download
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.clock import FakeClock
from tests.timing import GENEROUS_S, HANG_S, does_not_hang

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, CONTINUATION = 0, 1, 3, 4, 6, 7, 9
END_STREAM, ACK, END_HEADERS, PADDED = 1, 1, 4, 8
HASH = bytes(range(32))


def frame(kind: int, payload: bytes = b"", flags: int = 0, stream: int = 1) -> bytes:
    header = len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big")
    return header + payload


def varint(value: int) -> bytes:
    if value < 128:
        return bytes([value])
    return bytes([value % 128 + 128]) + varint(value // 128)


def message(encoded: bytes) -> bytes:
    return b"\0" + len(encoded).to_bytes(4, "big") + encoded


def response(blob: bytes, remaining_bytes: int = 0) -> bytes:
    """Return a SnapshotResponse as etcd 3.6 sends it: zero is omitted, and a version follows."""
    remaining = b"\x10" + varint(remaining_bytes) if remaining_bytes else b""
    return message(remaining + b"\x1a" + varint(len(blob)) + blob + b"\x22\x053.6.0")


START = frame(SETTINGS, stream=0) + frame(HEADERS, b"\x88", END_HEADERS)
TRAILERS = frame(HEADERS, b"\0\x0bgrpc-status\x010", END_HEADERS | END_STREAM)
BODY = response(b"first", 6) + response(b"second") + response(HASH)
SNAPSHOT = b"firstsecond" + HASH


class Server:
    """Accepts one client with a certificate, sends it a script, and records what it sends."""

    def __init__(self, pki: Path) -> None:
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(pki / "server.crt", pki / "server.key")
        self.context.load_verify_locations(pki / "ca.crt")
        self.context.verify_mode = ssl.CERT_REQUIRED
        self.context.set_alpn_protocols(["h2"])
        self.credentials = Credentials(
            str(pki / "ca.crt"), str(pki / "client.crt"), str(pki / "client.key")
        )
        self.host = "127.0.0.1"
        self.closes_after_script = False
        self.received = b""

    @contextmanager
    def stream(
        self, script: Iterable[bytes], timeout: float = GENEROUS_S, clock: Clock | None = None
    ) -> Iterator[Iterator[bytes]]:
        with socket.create_server((self.host, 0)) as listener, ThreadPoolExecutor(1) as pool:
            listener.settimeout(GENEROUS_S)
            serving = pool.submit(self._serve, listener, script)
            url = f"https://{self.host}:{listener.getsockname()[1]}"
            etcd = Etcd([url], self.credentials)
            yield grpc_download.download(etcd, url, timeout, clock or Clock())
            serving.result()

    def download(self, *script: bytes, timeout: float = GENEROUS_S) -> bytes:
        with self.stream(script, timeout) as pieces:
            return b"".join(pieces)

    def _serve(self, listener: socket.socket, script: Iterable[bytes]) -> None:
        tcp, _ = listener.accept()
        tcp.settimeout(HANG_S)
        # The client disconnects as soon as it rejects the response.
        with suppress(OSError), self.context.wrap_socket(tcp, server_side=True) as tls:
            for data in script:
                tls.sendall(data)
            if self.closes_after_script:
                with tls.makefile("rb") as request:
                    request.read(len(b"PRI"))
                return
            while data := tls.recv(65536):
                self.received += data


@pytest.fixture
def server(pki: Path) -> Server:
    return Server(pki)


@pytest.mark.parametrize("size", [1, 4, 7, len(BODY)])
def test_messages_are_independent_of_frames(server: Server, size: int) -> None:
    frames = [frame(DATA, BODY[start : start + size]) for start in range(0, len(BODY), size)]
    assert server.download(START, *frames, TRAILERS) == SNAPSHOT


def test_frames_are_independent_of_tls_records(server: Server) -> None:
    wire = START + frame(DATA, BODY) + TRAILERS
    assert server.download(*(bytes([byte]) for byte in wire)) == SNAPSHOT


def test_optional_parts_of_the_protocols_are_skipped(server: Server) -> None:
    unknown_fields = message(b"\x0a\x02\x08\x01" + b"\x10\x0b" + b"\x78\x01")
    script = [
        frame(SETTINGS, stream=0),
        frame(HEADERS),
        frame(CONTINUATION, b"\x88", END_HEADERS),
        frame(0x42, b"an extension"),
        frame(DATA),
        frame(DATA, b"\x03" + unknown_fields + BODY + bytes(3), PADDED),
        TRAILERS,
    ]
    assert server.download(*script) == SNAPSHOT


def test_settings_and_pings_are_acknowledged(server: Server) -> None:
    pings = frame(PING, b"question", stream=0) + frame(PING, b"response", ACK, stream=0)

    server.download(START, pings, frame(DATA, BODY), TRAILERS)

    assert frame(SETTINGS, flags=ACK, stream=0) in server.received
    assert frame(PING, b"question", ACK, stream=0) in server.received
    assert b"response" not in server.received


@pytest.mark.parametrize("length", range(len(BODY)))
@pytest.mark.slow
def test_truncated_body_is_rejected(server: Server, length: int) -> None:
    with pytest.raises(UnreachableError):
        server.download(START, frame(DATA, BODY[:length]), TRAILERS)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(frame(RST_STREAM, bytes(4)), id="reset"),
        pytest.param(frame(GOAWAY, bytes(8), stream=0), id="shutdown"),
        pytest.param(frame(DATA, response(b"first"), stream=3), id="other stream"),
        pytest.param(frame(DATA, BODY, END_STREAM), id="no trailers"),
        pytest.param(frame(DATA, b"\x09pad", PADDED), id="excess padding"),
        pytest.param(frame(DATA, b"", PADDED), id="missing padding"),
        pytest.param(frame(DATA, b"\1" + response(b"first")[1:]), id="compressed"),
        pytest.param(frame(DATA, b"\0\x7f\0\0\0"), id="huge message"),
        pytest.param(b"\xff\xff\xff\0\0\0\0\0\1", id="huge frame"),
        pytest.param(b"HTTP/1.1 400 Bad Request\r\n\r\n", id="HTTP/1.1"),
        pytest.param(frame(DATA, message(b"\x1a\x09short")), id="field beyond message"),
        pytest.param(frame(DATA, message(b"\x10\x80")), id="unfinished integer"),
        pytest.param(frame(DATA, message(b"\x10" + b"\x80" * 10 + b"\0")), id="huge integer"),
        pytest.param(frame(DATA, message(b"\x1d\0\0\0\0")), id="other wire type"),
    ],
)
@pytest.mark.heavy
def test_unexpected_data_is_rejected(server: Server, data: bytes) -> None:
    with does_not_hang(), pytest.raises(UnreachableError):
        server.download(START, data, frame(DATA, BODY), TRAILERS, timeout=HANG_S)


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(response(b"first", 6) + response(HASH), id="hash before the end"),
        pytest.param(BODY + response(b"more"), id="data after the hash"),
        pytest.param(BODY + b"\0", id="partial message after the hash"),
    ],
)
def test_stream_must_end_with_the_hash(server: Server, body: bytes) -> None:
    with pytest.raises(UnreachableError):
        server.download(START, frame(DATA, body), TRAILERS)


def test_lost_connection_is_rejected(server: Server) -> None:
    server.closes_after_script = True
    with does_not_hang(), pytest.raises(UnreachableError):
        server.download(START, frame(DATA, BODY), timeout=HANG_S)


def test_server_without_http2_gets_no_request(server: Server) -> None:
    server.context.set_alpn_protocols(["http/1.1"])
    with does_not_hang(), pytest.raises(UnreachableError):
        server.download(timeout=HANG_S)
    assert server.received == b""


def test_certificate_of_another_address_is_rejected(server: Server) -> None:
    server.host = "127.0.0.99"
    with pytest.raises(UnreachableError) as caught:
        server.download(START, frame(DATA, BODY), TRAILERS)
    assert isinstance(caught.value.__cause__, ssl.SSLCertVerificationError)


@pytest.mark.heavy
def test_unresponsive_member_times_out(server: Server) -> None:
    with (
        mock.patch.object(gateway_download, "READ_TIMEOUT_S", 1.0),
        does_not_hang(),
        pytest.raises(UnreachableError) as caught,
    ):
        server.download(START, frame(DATA, response(b"first", 6)), timeout=HANG_S)
    assert isinstance(caught.value.__cause__, TimeoutError)


def test_slow_member_is_abandoned_at_the_timeout(server: Server, clock: FakeClock) -> None:
    script = [START, *[frame(DATA, response(b"slow", 6))] * 100]
    started = clock.monotonic()

    with server.stream(script, 95, clock) as pieces, pytest.raises(UnreachableError):
        for _ in pieces:
            clock.sleep(10)

    assert clock.monotonic() - started == 100


def test_large_snapshot_is_not_held_in_memory(server: Server) -> None:
    pieces = [frame(DATA, response(bytes(32 * 1024), 1))] * 1000
    script = [START, *pieces, frame(DATA, BODY), TRAILERS]

    tracemalloc.start()
    try:
        with server.stream(script) as received:
            size = sum(map(len, received))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert size == 1000 * 32 * 1024 + len(SNAPSHOT)
    assert peak < 4 * 1024 * 1024

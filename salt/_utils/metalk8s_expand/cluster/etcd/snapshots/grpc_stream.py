"""Read one server-streaming gRPC call over TLS, with the standard library only.

The Salt master's container has no gRPC or HTTP/2 library. This module implements the part of HTTP/2
(RFC 9113) that a single call with an empty request needs.

Response headers and trailers are skipped, because decoding them needs all of HPACK. The gRPC status
is therefore unknown: a failed call looks like a stream that ends early, and the caller must tell
from the messages whether it has received all of them.
"""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from enum import IntEnum

from metalk8s_expand.platform.parsing.addresses import join_host_port

# The default limit of gRPC clients.
MAX_MESSAGE_BYTES = 4 * 1024 * 1024
MAX_FRAME_BYTES = 1024 * 1024
# The HTTP/2 flow-control window. Unread data waits in TCP buffers, not in this process.
WINDOW_BYTES = 32 * 1024 * 1024

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# Payload length (24 bits) with type (8 bits), flags, stream ID.
_FRAME_HEADER = struct.Struct(">IBI")
# Whether the message is compressed, and its length.
_MESSAGE_HEADER = struct.Struct(">BI")
_SETTING = struct.Struct(">HI")
_CONNECTION = 0
_STREAM = 1
_STREAM_ID_MASK = 0x7FFFFFFF
_END_STREAM = 0x1
_ACK = 0x1
_END_HEADERS = 0x4
_PADDED = 0x8
_ENABLE_PUSH = 0x2
_INITIAL_WINDOW_SIZE = 0x4
_MAX_FRAME_SIZE = 0x5
_DEFAULT_WINDOW_BYTES = 65535


class _Frame(IntEnum):
    DATA = 0
    HEADERS = 1
    RST_STREAM = 3
    SETTINGS = 4
    PING = 6
    GOAWAY = 7
    WINDOW_UPDATE = 8


class ProtocolError(Exception):
    """The server aborted the call, or sent something that this client does not support."""


def read_messages(
    address: tuple[str, int],
    context: ssl.SSLContext,
    method: str,
    timeout: float,
    check_deadline: Callable[[], None],
) -> Generator[bytes, None, None]:
    """Call ``method`` with an empty request and yield the encoded response messages.

    ``context`` is switched to HTTP/2, so it must not be shared with HTTP/1 clients. ``timeout``
    limits each socket operation. ``check_deadline`` is called before each read and may raise to end
    the call. Raises ProtocolError or OSError.
    """
    host, port = address
    authority = join_host_port(host, port)
    context.set_alpn_protocols(["h2"])
    with (
        socket.create_connection(address, timeout) as tcp,
        context.wrap_socket(tcp, server_hostname=host) as tls,
    ):
        if tls.selected_alpn_protocol() != "h2":
            raise ProtocolError("the server does not support HTTP/2")
        call = _Call(tls, check_deadline)
        call.send_request(authority, method)
        yield from _split_messages(call.read_body())


class _Call:
    """An HTTP/2 connection that carries a single request."""

    def __init__(self, tls: ssl.SSLSocket, check_deadline: Callable[[], None]) -> None:
        self._tls = tls
        self._check_deadline = check_deadline
        self._consumed_bytes = 0

    def send_request(self, authority: str, method: str) -> None:
        """Send the HTTP/2 connection preface and settings, then an empty gRPC request."""
        settings = (
            _SETTING.pack(_ENABLE_PUSH, 0)
            + _SETTING.pack(_INITIAL_WINDOW_SIZE, WINDOW_BYTES)
            + _SETTING.pack(_MAX_FRAME_SIZE, MAX_FRAME_BYTES)
        )
        headers = {
            ":method": "POST",
            ":scheme": "https",
            ":authority": authority,
            ":path": method,
            "content-type": "application/grpc",
            "te": "trailers",  # codespell:ignore te
        }
        self._tls.sendall(_PREFACE)
        self._send(_Frame.SETTINGS, 0, _CONNECTION, settings)
        # The setting covers streams only; the window of the connection starts at the default.
        self._extend_window(_CONNECTION, WINDOW_BYTES - _DEFAULT_WINDOW_BYTES)
        self._send(_Frame.HEADERS, _END_HEADERS, _STREAM, _encode_headers(headers))
        self._send(_Frame.DATA, _END_STREAM, _STREAM, _MESSAGE_HEADER.pack(0, 0))

    def read_body(self) -> Iterator[bytes]:
        """Yield the response body in chunks, up to the trailers."""
        while True:
            kind, flags, stream, payload = self._read_frame()
            if kind not in (_Frame.DATA, _Frame.HEADERS):
                self._handle_control_frame(kind, flags, payload)
                continue
            if stream != _STREAM:
                raise ProtocolError(f"the server responded on the unknown stream {stream}")
            if kind == _Frame.HEADERS:
                if flags & _END_STREAM:
                    return
                continue
            if flags & _END_STREAM:
                raise ProtocolError("the response has no gRPC trailers")
            self._consume(len(payload))
            yield _strip_padding(payload) if flags & _PADDED else payload

    def _handle_control_frame(self, kind: int, flags: int, payload: bytes) -> None:
        """Acknowledge SETTINGS and PING frames. Unknown types are ignored, as HTTP/2 requires."""
        if kind == _Frame.SETTINGS and not flags & _ACK:
            self._send(_Frame.SETTINGS, _ACK, _CONNECTION, b"")
        elif kind == _Frame.PING and not flags & _ACK:
            self._send(_Frame.PING, _ACK, _CONNECTION, payload)
        elif kind in (_Frame.RST_STREAM, _Frame.GOAWAY):
            raise ProtocolError(f"the server aborted the call with {_Frame(kind).name}")

    def _consume(self, count: int) -> None:
        """Count received bytes, and extend the server's flow-control window once half is used."""
        self._consumed_bytes += count
        if self._consumed_bytes >= WINDOW_BYTES // 2:
            self._extend_window(_CONNECTION, self._consumed_bytes)
            self._extend_window(_STREAM, self._consumed_bytes)
            self._consumed_bytes = 0

    def _extend_window(self, stream: int, count: int) -> None:
        self._send(_Frame.WINDOW_UPDATE, 0, stream, count.to_bytes(4, "big"))

    def _send(self, kind: _Frame, flags: int, stream: int, payload: bytes) -> None:
        self._tls.sendall(_FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload)

    def _read_frame(self) -> tuple[int, int, int, bytes]:
        """Return the type, flags, stream ID and payload of the next frame."""
        length_and_kind, flags, stream = _FRAME_HEADER.unpack(self._read(_FRAME_HEADER.size))
        length, kind = divmod(length_and_kind, 256)
        if length > MAX_FRAME_BYTES:
            raise ProtocolError(f"a frame of {length} bytes exceeds the limit")
        return kind, flags, stream & _STREAM_ID_MASK, self._read(length)

    def _read(self, count: int) -> bytes:
        chunks = []
        while count:
            self._check_deadline()
            chunk = self._tls.recv(count)
            if not chunk:
                raise ProtocolError("the server closed the connection during the call")
            chunks.append(chunk)
            count -= len(chunk)
        return b"".join(chunks)


def _split_messages(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the gRPC messages in a response body. A message may span several HTTP/2 frames."""
    pending = bytearray()
    for chunk in chunks:
        pending += chunk
        while len(pending) >= _MESSAGE_HEADER.size:
            compressed, length = _MESSAGE_HEADER.unpack_from(pending)
            if compressed or length > MAX_MESSAGE_BYTES:
                raise ProtocolError("a message is compressed, too large, or not gRPC")
            end = _MESSAGE_HEADER.size + length
            if len(pending) < end:
                break
            yield bytes(pending[_MESSAGE_HEADER.size : end])
            del pending[:end]
    if pending:
        raise ProtocolError("the response ends within a message")


def _strip_padding(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("the padding of a frame exceeds its length")
    return payload[1 : len(payload) - payload[0]]


def _encode_headers(headers: dict[str, str]) -> bytes:
    """Encode headers as HPACK literals without indexing (RFC 7541, section 6.2.2)."""
    block = b""
    for name, value in headers.items():
        block += b"\0" + _encode_string(name) + _encode_string(value)
    return block


def _encode_string(text: str) -> bytes:
    data = text.encode()
    # Longer strings need a length of several bytes. No address or method of etcd comes close.
    if len(data) >= 127:
        raise ProtocolError(f"a request header of {len(data)} bytes is too long")
    return bytes([len(data)]) + data

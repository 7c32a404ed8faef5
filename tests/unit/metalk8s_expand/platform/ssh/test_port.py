"""Tests of the SSH port probe, which runs without OpenSSH."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator

import mock
import pytest

from metalk8s_expand.platform.ssh import diagnosis
from tests.ports import free_port
from tests.timing import GENEROUS_S, HANG_S, does_not_hang

Listener = Callable[[bytes], int]


@pytest.fixture
def speaking() -> Iterator[Listener]:
    """A port that sends bytes to its first client and then stays silent."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        kept = []

        def say(words: bytes) -> None:
            connection = server.accept()[0]
            kept.append(connection)
            # The client closes the connection when it has read enough.
            with contextlib.suppress(OSError):
                for byte in words:
                    connection.send(bytes([byte]))

        def start(words: bytes) -> int:
            threading.Thread(target=say, args=(words,), daemon=True).start()
            port: int = server.getsockname()[1]
            return port

        yield start
        for connection in kept:
            connection.close()


@pytest.mark.parametrize("words", [b"SSH-2.0-x\r\n", b"Welcome\r\nto this\r\nSSH-2.0-x\r\n"])
def test_a_banner(speaking: Listener, words: bytes) -> None:
    assert diagnosis.probe_port("127.0.0.1", speaking(words), "any", GENEROUS_S) is None


@pytest.mark.parametrize(
    ("words", "timeout", "cause"),
    [
        (b"", 1, "banner-time-out"),
        (b"x" * 9000, HANG_S, "not-ssh"),
        (b"HTTP", 1, "banner-time-out"),
    ],
)
@pytest.mark.heavy
def test_no_banner(speaking: Listener, words: bytes, timeout: float, cause: str) -> None:
    with does_not_hang():
        failure = diagnosis.probe_port("127.0.0.1", speaking(words), "any", timeout)
    assert failure is not None
    assert failure.cause == cause


def test_every_address_of_a_name_is_tried(speaking: Listener) -> None:
    port = speaking(b"SSH-2.0-x\r\n")
    found = [(socket.AF_INET, ("127.0.0.1", free_port())), (socket.AF_INET, ("127.0.0.1", port))]
    with mock.patch.object(
        socket, "getaddrinfo", lambda *_: [(family, 1, 6, "", address) for family, address in found]
    ):
        assert diagnosis.probe_port("two", port, "any", GENEROUS_S) is None


@pytest.mark.heavy
def test_failure_that_got_farthest_is_reported(silent_port: int) -> None:
    found = [("127.0.0.1", silent_port), ("127.0.0.1", free_port())]
    with mock.patch.object(
        socket, "getaddrinfo", lambda *_: [(socket.AF_INET, 1, 6, "", address) for address in found]
    ):
        failure = diagnosis.probe_port("two", silent_port, "any", 1)
        assert failure is not None
        assert failure.cause == "banner-time-out"


def test_the_family_is_that_of_openssh() -> None:
    failure = diagnosis.probe_port("127.0.0.1", 22, "inet6", 10)
    assert failure is not None
    assert failure.cause == "name-does-not-resolve"


@pytest.mark.parametrize("host", ["", "a" * 64 + ".invalid", "ä" * 300])
def test_invalid_name_does_not_resolve(host: str) -> None:
    failure = diagnosis.probe_port(host or "no such name.invalid", 22, "any", GENEROUS_S)
    assert failure is not None
    assert failure.cause == "name-does-not-resolve"


def test_hanging_resolver_times_out() -> None:
    released = threading.Event()
    with (
        mock.patch.object(socket, "getaddrinfo", lambda *_: released.wait(HANG_S) and []),
        does_not_hang(),
    ):
        failure = diagnosis.probe_port("host.example", 22, "any", 0.2)
    released.set()
    assert failure is not None
    assert "timed out" in failure.message

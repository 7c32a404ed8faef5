"""Unit tests start and signal no processes, and send nothing to other machines.

Local servers play the part of the other machine, so no test here connects to a real one.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import mock
import psutil
import pytest

from tests.guard import sitecustomize

Place = tuple[str, int]


@contextmanager
def refused(place: Place) -> Iterator[None]:
    """Treat loopback as another machine, and expect the guard to block the access."""
    with (
        mock.patch.object(sitecustomize, "is_local", return_value=False),
        pytest.raises(
            sitecustomize.LeavesLoopbackError, match=f"sends to {place[0]} port {place[1]}"
        ),
    ):
        yield


def with_tls(one: socket.socket, place: Place) -> None:
    context = ssl.create_default_context()
    with context.wrap_socket(one, server_hostname="x", do_handshake_on_connect=False) as wrapped:
        wrapped.connect(place)


def in_a_loop(one: socket.socket, place: Place) -> None:
    async def connect() -> None:
        await asyncio.get_running_loop().sock_connect(one, place)

    one.setblocking(False)
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(connect())
    finally:
        loop.close()


@pytest.mark.parametrize(
    "connect",
    [
        pytest.param(lambda one, place: one.connect(place), id="connect"),
        pytest.param(lambda one, place: one.connect_ex(place), id="connect_ex"),
        with_tls,
        in_a_loop,
    ],
)
def test_guard_raises_before_connecting(connect: Callable[..., object]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        place = server.getsockname()
        server.setblocking(False)
        with socket.socket() as one, refused(place):
            connect(one, place)
        with pytest.raises(BlockingIOError):
            server.accept()
        server.settimeout(10)
        with socket.socket() as one:
            connect(one, place)
            server.accept()[0].close()


@pytest.mark.parametrize(
    "send",
    [
        pytest.param(lambda one, data, place: one.sendto(data, place), id="sendto"),
        pytest.param(lambda one, data, place: one.sendto(data, 0, place), id="sendto with flags"),
        pytest.param(lambda one, data, place: one.sendmsg([data], [], 0, place), id="sendmsg"),
    ],
)
def test_guard_raises_before_sending_a_packet(send: Callable[..., object]) -> None:
    with (
        socket.socket(type=socket.SOCK_DGRAM) as server,
        socket.socket(type=socket.SOCK_DGRAM) as one,
    ):
        server.bind(("127.0.0.1", 0))
        server.settimeout(10)
        place = server.getsockname()
        with refused(place):
            send(one, b"refused", place)
        send(one, b"allowed", place)
        assert server.recv(100) == b"allowed"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.8.7", "::1", "::ffff:127.0.0.1", "localhost"])
def test_loopback_is_this_machine(host: str) -> None:
    assert sitecustomize.is_local(host)


@pytest.mark.parametrize("host", ["192.0.2.1", "2001:db8::1", "::ffff:192.0.2.1", "example.com"])
def test_host_outside_loopback_is_not_local(host: str) -> None:
    assert not sitecustomize.is_local(host)


@pytest.mark.parametrize(("module", "function"), [(subprocess, "run"), (os, "system")])
def test_unit_test_cannot_start_a_process(module: object, function: str) -> None:
    with pytest.raises(pytest.fail.Exception, match="tests/process"):
        getattr(module, function)("true")


@pytest.mark.parametrize(
    "send",
    [
        lambda pid: os.kill(pid, signal.SIGCONT),
        lambda pid: os.killpg(pid, signal.SIGCONT),
        lambda pid: psutil.Process(pid).resume(),
    ],
    ids=["kill", "killpg", "psutil"],
)
def test_signal_to_a_process_that_no_test_started_is_refused(send) -> None:
    # If the guard is broken, this signal has no effect on a process that is running.
    with pytest.raises(pytest.fail.Exception):
        send(os.getppid())

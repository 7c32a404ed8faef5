"""Test logins through ProxyJump and ProxyCommand, with a real ssh and a real sshd.

A removal treats ``ssh-failed`` as a sign that the host is down, so that cause must mean that sshd
was not reached.
"""

from __future__ import annotations

import os
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.operations.preflight.ssh import check_ssh
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import client
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.integration.sshd import Server, keygen, trusting
from tests.ports import free_port
from tests.timing import GENEROUS_S

SHORT_TIMEOUT_S = 5.0
PROXIES = {
    "ProxyJump": "ProxyJump=jump",
    # With -v, the jump host's ssh logs its own successful login on the same standard error.
    "ProxyCommand": "ProxyCommand=ssh -v -W %h:%p jump",
}


@dataclass
class JumpHost:
    """The jump host in the master's ssh configuration. One sshd is the jump host and the target."""

    server: Server
    config: Path
    option: str

    def configure(self, **changes: object) -> None:
        options = {
            "HostName": "127.0.0.1",
            "Port": self.server.port,
            "User": "mk-good",
            "IdentityFile": self.server.key,
            "IdentitiesOnly": "yes",
            "BatchMode": "yes",
            "UserKnownHostsFile": self.server.known_hosts,
            **changes,
        }
        lines = [f"  {name} {value}\n" for name, value in options.items()]
        self.config.write_text("".join(["Host jump\n", *lines]))

    def target(self, known_hosts: Path | None = None, **changes: Any) -> Target:
        options = (*trusting(known_hosts or self.server.known_hosts), self.option)
        return self.server.target(options=options, **changes)


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    running = Server()
    try:
        yield running
    finally:
        running.stop()


@pytest.fixture(params=["ProxyJump", pytest.param("ProxyCommand", marks=pytest.mark.full)])
def jump(
    request: pytest.FixtureRequest, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> JumpHost:
    jump_host = JumpHost(server, tmp_path / "ssh_config", PROXIES[request.param])
    jump_host.configure()
    # OpenSSH finds ~/.ssh/config through the passwd entry, so only -F can replace it.
    wrapper = tmp_path / "bin" / "ssh"
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {jump_host.config} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{wrapper.parent}:{os.environ['PATH']}")
    return jump_host


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Return a port that accepts connections and never sends anything."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


def fail_login(target: Target, timeout: float = GENEROUS_S) -> UnreachableError:
    result = check_ssh(SshClient(), [target], timeout)[target.name]
    assert isinstance(result, UnreachableError), result
    return result


def test_target_down(jump: JumpHost) -> None:
    assert fail_login(jump.target(port=free_port())).cause == "ssh-failed"


def test_key_refused(jump: JumpHost, tmp_path: Path) -> None:
    target = jump.target(key_path=str(keygen(tmp_path / "stranger")))
    assert fail_login(target).cause == "key-refused-or-user-unknown"


@pytest.mark.full
class TestSshdNotReached:
    def test_proxy_down(self, jump: JumpHost) -> None:
        jump.configure(Port=free_port())
        assert fail_login(jump.target()).cause == "ssh-failed"

    def test_proxy_hangs(self, jump: JumpHost, silent_port: int) -> None:
        jump.configure(Port=silent_port)
        assert fail_login(jump.target(), SHORT_TIMEOUT_S).cause == "ssh-failed"

    def test_target_hangs(self, jump: JumpHost, silent_port: int) -> None:
        assert fail_login(jump.target(port=silent_port), SHORT_TIMEOUT_S).cause == "ssh-failed"

    def test_proxy_refuses_the_key(self, jump: JumpHost) -> None:
        jump.configure(User="mk-denied")
        assert fail_login(jump.target()).cause == "ssh-failed"

    def test_host_key_of_proxy_changed(self, jump: JumpHost, tmp_path: Path) -> None:
        known_hosts = tmp_path / "known_hosts"
        known_hosts.write_text(jump.server.known(keygen(tmp_path / "old")))
        jump.configure(UserKnownHostsFile=known_hosts)
        assert fail_login(jump.target()).cause == "ssh-failed"

    def test_key_file_is_not_blamed(self, jump: JumpHost, tmp_path: Path) -> None:
        target = jump.target(port=free_port(), key_path=str(tmp_path / "missing"))
        assert fail_login(target).cause == "ssh-failed"


@pytest.mark.full
class TestSshdReached:
    def test_healthy_host_passes(self, jump: JumpHost) -> None:
        assert isinstance(check_ssh(SshClient(), [jump.target()], GENEROUS_S)["w-1"], dict)

    @pytest.mark.parametrize(
        ("known_type", "marker", "cause"),
        [
            ("ed25519", "", "host-key-changed"),
            ("ecdsa", "", "host-key-unknown"),
            (None, "# ", "host-key-unknown"),
            (None, "@revoked ", "host-key-revoked"),
        ],
    )
    def test_host_key_has_the_cause_of_a_direct_login(
        self, jump: JumpHost, tmp_path: Path, known_type: str | None, marker: str, cause: str
    ) -> None:
        key = keygen(tmp_path / "old", known_type) if known_type else jump.server.host_key
        known_hosts = tmp_path / "known_hosts"
        known_hosts.write_text(marker + jump.server.known(key))

        direct = fail_login(jump.server.target(options=trusting(known_hosts)))
        proxied = fail_login(jump.target(known_hosts))

        assert direct.cause == proxied.cause == cause
        assert "SHA256:" in proxied.message

    def test_key_file_problems(self, jump: JumpHost, tmp_path: Path) -> None:
        missing = jump.target(key_path=str(tmp_path / "missing"))
        encrypted = jump.target(key_path=str(keygen(tmp_path / "locked", passphrase="secret")))
        assert fail_login(missing).cause == "key-file-missing"
        assert fail_login(encrypted).cause == "key-file-passphrase"

    @pytest.mark.parametrize(
        ("user", "cause"),
        [
            ("mk-stuck", "login-time-out"),
            ("mk-stuck-python", "command-time-out"),
            ("mk-exit", "shell-runs-no-command"),
        ],
    )
    def test_session_problems(self, jump: JumpHost, user: str, cause: str) -> None:
        assert fail_login(jump.target(user=user), SHORT_TIMEOUT_S).cause == cause

    def test_key_exchange_hangs(self, jump: JumpHost) -> None:
        connections = []

        def send_banners(listener: socket.socket) -> None:
            with suppress(OSError):
                while True:
                    connections.append(listener.accept()[0])
                    connections[-1].sendall(b"SSH-2.0-OpenSSH_9.6\r\n")

        with socket.create_server(("127.0.0.1", 0)) as listener:
            threading.Thread(target=send_banners, args=(listener,), daemon=True).start()
            error = fail_login(jump.target(port=listener.getsockname()[1]), SHORT_TIMEOUT_S)
        for connection in connections:
            connection.close()
        assert error.cause == "key-exchange-time-out"


@pytest.mark.full
@pytest.mark.parametrize("jump", ["ProxyCommand"], indirect=True)
class TestUnreliableProxy:
    def test_slow_proxy_does_not_hide_sshd(
        self, jump: JumpHost, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        jump.option = "ProxyCommand=sh -c 'sleep 3; exec ssh -W %h:%p jump'"
        monkeypatch.setattr(client, "MAX_BANNER_TIMEOUT_S", 1.0)
        assert isinstance(check_ssh(SshClient(), [jump.target()], GENEROUS_S)["w-1"], dict)
        assert fail_login(jump.target(user="mk-denied")).cause == "key-refused-or-user-unknown"
        assert fail_login(jump.target(user="mk-stuck"), 10.0).cause == "login-time-out"

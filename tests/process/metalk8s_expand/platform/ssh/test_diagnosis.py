"""Edge cases of the SSH diagnosis. tests/integration covers each cause with a real sshd."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import client
from metalk8s_expand.platform.ssh.diagnosis import LoginDiagnoser, build_error
from metalk8s_expand.platform.ssh.failures import SSHFailure
from metalk8s_expand.platform.ssh.process import TimeBudget
from metalk8s_expand.platform.ssh.target import Target
from tests.process.metalk8s_expand.conftest import Sshd


def test_diagnosis_does_not_guess_when_out_of_time(sshd: Sshd) -> None:
    diagnosis = LoginDiagnoser(sshd.target(), TimeBudget(0.0))
    diagnosis.diagnose_network(0.0)
    assert diagnosis.diagnose_login().cause == "login-time-out"


def test_healthy_host_is_diagnosed_as_lost_connection(sshd: Sshd) -> None:
    diagnosis = LoginDiagnoser(sshd.target(), TimeBudget(30.0))
    assert diagnosis.diagnose_network(10.0) is None
    assert diagnosis.diagnose_login().cause == "connection-lost"


def test_error_includes_cause_hint_and_output(sshd: Sshd) -> None:
    target = sshd.target(user="me", key_path="/k")
    error = build_error(
        target,
        SSHFailure("key-file-passphrase", "open"),
        SSHFailure("no-sudo", "none"),
        output="line 1\nline 2\n",
    )
    assert (
        error.message
        == f"SSH to me@127.0.0.1 port {sshd.port}: open; OpenSSH reported: line 1; line 2"
    )
    assert (error.cause, error.node) == ("key-file-passphrase", "w-1")
    assert str(error.hint).endswith(": ssh-keygen -p -N '' -f /k")
    assert str(error.problems[0]).startswith("no-sudo: none; install sudo")


@pytest.mark.slow
def test_network_that_drops_large_packets_is_named() -> None:
    """The banner arrives, and the messages of the key exchange do not."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            kept = []
            with suppress(OSError):
                while True:
                    connection, _ = server.accept()
                    connection.sendall(b"SSH-2.0-OpenSSH_9.6\r\n")
                    kept.append(connection)

        threading.Thread(target=serve, daemon=True).start()
        target = Target("w-1", "127.0.0.1", server.getsockname()[1])
        with pytest.raises(UnreachableError) as error:
            client.run(target, ["true"], timeout=3)
    assert error.value.cause == "key-exchange-time-out"
    assert "MTU" in str(error.value.hint)

"""Tests of one command over a real OpenSSH.

tests/integration tests the diagnosis of each failure against every kind of host.
"""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import client, diagnosis, process
from metalk8s_expand.platform.ssh.failures import CAUSES_IN_SSHD_LOG
from metalk8s_expand.platform.ssh.target import Target
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.timing import GENEROUS_S, does_not_hang

run = partial(client.run, timeout=GENEROUS_S)


def refused(target: Target, timeout: float = GENEROUS_S) -> UnreachableError:
    with pytest.raises(UnreachableError) as error:
        client.run(target, ["true"], timeout=timeout)
    assert error.value.node == target.name
    assert error.value.hint
    assert bool(error.value.log) == (error.value.cause in CAUSES_IN_SSHD_LOG)
    assert f"port {target.port}" in error.value.message
    return error.value


def test_a_command_and_what_it_prints(sshd: Sshd) -> None:
    result = run(sshd.target(), ["sh", "-c", "cat; echo 'a  b' >&2; exit 3"], stdin="ä\n")
    assert (result.returncode, result.stdout, result.stderr) == (3, "ä\n", "a  b\n")
    assert 0 < result.elapsed < GENEROUS_S


def test_large_input_is_delivered(sshd: Sshd) -> None:
    assert run(sshd.target(), ["wc", "-c"], stdin="x" * 300_000).stdout.strip() == "300000"


def test_unread_input_is_no_error(sshd: Sshd) -> None:
    assert run(sshd.target(), ["true"], stdin="x" * 300_000).returncode == 0


def test_arguments_arrive_as_they_are(sshd: Sshd) -> None:
    assert (
        run(sshd.target(), ["printf", "%s|", "a b", "$HOME", "'", "*"]).stdout == "a b|$HOME|'|*|"
    )


def test_binary_output_is_tolerated(sshd: Sshd) -> None:
    assert "\N{REPLACEMENT CHARACTER}" in run(sshd.target(), ["printf", r"\377"]).stdout


def test_sudo_never_prompts(sshd: Sshd) -> None:
    sshd.force('echo "$SSH_ORIGINAL_COMMAND"')
    assert run(sshd.target(sudo=True), ["cat", "/a b"]).stdout == "sudo -n -- cat '/a b'\n"


def test_connection_refused() -> None:
    error = refused(Target("w-1", "127.0.0.1", free_port()))
    assert error.cause == "connection-refused"
    assert "connection refused" in error.message
    assert "sshd" in str(error.hint)


def test_the_key_is_refused(sshd: Sshd, tmp_path: Path) -> None:
    key = sshd.another_key(f"stranger-{tmp_path.name}")
    error = refused(sshd.target(key_path=str(key)))
    assert error.cause == "key-refused-or-user-unknown"
    assert "Permission denied" in error.message
    assert "authorized_keys" in str(error.hint)


def test_unresponsive_host_fails_within_timeout(silent_port: int) -> None:
    with (
        # The diagnosis starts `ssh -G`, which must not time out on a busy machine.
        mock.patch.object(client, "DIAGNOSIS_TIMEOUT_S", GENEROUS_S),
        mock.patch.object(process, "run_program", wraps=process.run_program) as run_program,
        mock.patch.object(diagnosis, "probe_port", wraps=diagnosis.probe_port) as probe_port,
    ):
        error = refused(Target("w-1", "127.0.0.1", silent_port), timeout=1.0)
    assert error.cause == "banner-time-out"
    # Only one login and one probe wait for the host, each with a short timeout.
    logins = [call for call in run_program.call_args_list if "-G" not in call.args[0]]
    assert [call.args[2] for call in logins] == [1.0]
    assert [call.args[3] for call in probe_port.call_args_list] == [client.MIN_PROBE_TIMEOUT_S]


def test_command_that_hangs_after_login_times_out(sshd: Sshd) -> None:
    with (
        # The diagnosis connects again, and must not mistake a slow sshd for a silent one.
        mock.patch.multiple(client, DIAGNOSIS_TIMEOUT_S=GENEROUS_S, MIN_PROBE_TIMEOUT_S=GENEROUS_S),
        does_not_hang(),
        pytest.raises(UnreachableError, match="did not finish within 2 s"),
    ):
        # Unlike sleep, this command ends with the connection. It prints only to stderr.
        run(sshd.target(), ["sh", "-c", "while echo >&2; do sleep 1; done"], timeout=2.0)


def test_endless_output_is_cut_off(sshd: Sshd) -> None:
    with pytest.raises(UnreachableError) as error:
        run(sshd.target(), ["yes"])
    assert error.value.cause == "output-flood"


def test_a_command_that_ends_with_the_code_of_openssh(sshd: Sshd) -> None:
    with pytest.raises(UnreachableError) as error:
        run(sshd.target(), ["sh", "-c", "exit 255"])
    assert error.value.cause == "connection-lost"


def test_many_hosts_at_a_time_each_with_its_own_outcome(sshd: Sshd, silent_port: int) -> None:
    good = [sshd.target(f"good-{number}") for number in range(5)]
    bad = [Target("gone", "127.0.0.1", free_port()), Target("silent", "127.0.0.1", silent_port)]
    # The barrier breaks unless all hosts are handled at the same time.
    all_started = threading.Barrier(len(good) + len(bad))

    def work(target: Target) -> int:
        all_started.wait(GENEROUS_S)
        return run(target, ["true"], timeout=1.0 if target in bad else GENEROUS_S).returncode

    found = process.run_on_all([*good, *bad], work)
    assert list(found) == [*(target.name for target in good), "gone", "silent"]
    assert [found[target.name] for target in good] == [0] * 5
    assert isinstance(found["gone"], UnreachableError)
    assert isinstance(found["silent"], UnreachableError)


def test_debug_log_shows_attempt_but_not_command_or_input(
    sshd: Sshd, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level("DEBUG", logger="metalk8s_expand"):
        run(sshd.target(), ["sh", "-c", "cat # secret-argument"], stdin="secret-input")

    assert f"port {sshd.port}): exit code 0" in caplog.text
    assert "secret" not in caplog.text

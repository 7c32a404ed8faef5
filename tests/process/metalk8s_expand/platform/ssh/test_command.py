"""Tests of one command over a real OpenSSH.

tests/integration tests the diagnosis of each failure against every kind of host.
"""

from __future__ import annotations

import threading
from functools import partial

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import client, process
from metalk8s_expand.platform.ssh.target import Target
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.timing import GENEROUS_S, does_not_hang

run = partial(client.run, timeout=GENEROUS_S)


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


def test_login_needs_no_shell_on_the_master(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHELL", "/usr/sbin/nologin")
    result = run(sshd.target(), ["true"])
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.parametrize(
    ("script", "timeout", "cause"),
    [
        # Unlike sleep, this loop ends with the connection.
        ("while echo; do sleep 1; done", 5.0, "command-time-out"),
        ("yes", GENEROUS_S, "output-flood"),
        ("exit 255", GENEROUS_S, "shell-runs-no-command"),
    ],
)
def test_failed_command_is_not_quoted(sshd: Sshd, script: str, timeout: float, cause: str) -> None:
    with does_not_hang(), pytest.raises(UnreachableError) as error:
        run(sshd.target(), ["sh", "-c", f"{script}\n# hunter2"], timeout=timeout)
    assert error.value.cause == cause
    assert "hunter2" not in str(error.value.as_dict())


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

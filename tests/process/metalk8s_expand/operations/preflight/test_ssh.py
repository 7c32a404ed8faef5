"""Test the SSH checks of the preflight with a real client and server."""

from __future__ import annotations

import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from metalk8s_expand.operations.preflight.ssh import build_script, check_ssh
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.ports import free_port
from tests.process.metalk8s_expand.conftest import Sshd
from tests.timing import GENEROUS_S


def test_good_and_bad_hosts_at_once(sshd: Sshd) -> None:
    result = check_ssh(
        SshClient(),
        [sshd.target("good"), Target("gone", "127.0.0.1", free_port())],
        timeout=GENEROUS_S,
    )
    assert isinstance(result["good"], dict)
    assert tuple(map(int, result["good"]["python"].split("."))) >= (3, 6)
    assert isinstance(result["gone"], UnreachableError)
    assert result["gone"].cause == "connection-refused"


def test_a_shell_that_fails(sshd: Sshd) -> None:
    sshd.force("exit 5")
    result = check_ssh(SshClient(), [sshd.target()], timeout=GENEROUS_S)["w-1"]
    assert isinstance(result, UnreachableError)
    assert result.cause == "shell-runs-no-command"
    assert "exited with 5" in result.message
    assert "printed: nothing" in result.message


@pytest.mark.parametrize(
    "noise",
    [
        "echo Welcome",
        "printf Welcome",
        "printf '{\"a\": 1}'",
        "echo 1; echo 2",
        'echo "$SSH_ORIGINAL_COMMAND"',
    ],
)
def test_noise_on_login(sshd: Sshd, noise: str) -> None:
    sshd.force(f'{noise}; eval "$SSH_ORIGINAL_COMMAND"')
    result = check_ssh(SshClient(), [sshd.target()], timeout=GENEROUS_S)["w-1"]
    assert isinstance(result, UnreachableError)
    assert result.cause == "shell-noise"


def test_noise_afterwards(sshd: Sshd) -> None:
    sshd.force('eval "$SSH_ORIGINAL_COMMAND"; echo Goodbye')
    result = check_ssh(SshClient(), [sshd.target()], timeout=GENEROUS_S)["w-1"]
    assert isinstance(result, UnreachableError)
    assert result.cause == "shell-noise"


def test_old_python_is_a_note_where_the_master_has_a_pre_flight_script(
    sshd: Sshd, tmp_path: Path
) -> None:
    """The host's only Python is the one of RHEL 8."""
    python = tmp_path / "python3"
    python.write_text("#!/bin/sh\necho '(3, 6, 8)'\n")
    python.chmod(0o755)
    sshd.force(f'PATH={tmp_path}:$PATH; export PATH; eval "$SSH_ORIGINAL_COMMAND"')
    script = "/etc/salt/ssh-preflight.sh"
    hosts = [sshd.target("refused"), replace(sshd.target("noted"), pre_flight=script)]
    result = check_ssh(SshClient(), hosts, timeout=GENEROUS_S)
    refused, noted = result["refused"], result["noted"]
    assert isinstance(refused, UnreachableError)
    assert refused.cause == "python-too-old"
    assert isinstance(noted, dict)
    assert noted["python"].startswith("3.6.")
    assert f"{script} of the master installs one" in noted["note"]


def test_new_python_needs_no_note(sshd: Sshd) -> None:
    result = check_ssh(SshClient(), [replace(sshd.target(), pre_flight="/x")], timeout=GENEROUS_S)[
        "w-1"
    ]
    assert isinstance(result, dict)
    assert "note" not in result


def test_interrupted_command_is_an_error(sshd: Sshd) -> None:
    sshd.force('eval "$(echo "$SSH_ORIGINAL_COMMAND" | sed \'s/p=;.*/exit 3\'"\'"\'/\')"')
    result = check_ssh(SshClient(), [sshd.target()], timeout=GENEROUS_S)["w-1"]
    assert isinstance(result, UnreachableError)
    assert result.cause == "shell-runs-no-command"


@pytest.mark.parametrize("shell", ["sh", "bash", "dash", "busybox sh"])
def test_script_runs_in_every_posix_shell(shell: str) -> None:
    words = shell.split()
    if not shutil.which(words[0]):
        words = ["sh"]
    done = subprocess.run(
        [*words, "-c", build_script(False, "mark")],
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=True,
    )
    begin, end = done.stdout.splitlines()
    assert begin == "mark begin"
    assert end.startswith("mark end [/")

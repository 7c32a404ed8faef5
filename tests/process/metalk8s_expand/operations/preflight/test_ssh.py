"""Test ``check_ssh`` with a real client and server.

tests/integration/test_check_ssh.py has the cases that need real accounts and sudo.
"""

from dataclasses import replace

import pytest

from metalk8s_expand.operations.preflight.ssh import build_script, check_ssh
from metalk8s_expand.platform.ssh.client import SshClient
from metalk8s_expand.platform.ssh.target import Target
from tests.ports import free_port
from tests.timing import GENEROUS_S

RUN = 'eval "$SSH_ORIGINAL_COMMAND"'


def test_good_and_bad_hosts_at_once(sshd):
    hosts = [sshd.target("good"), Target("gone", "127.0.0.1", free_port())]

    result = check_ssh(SshClient(), hosts, GENEROUS_S)

    assert result["good"]["python"].startswith("3.")
    assert result["gone"].cause == "connection-refused"


@pytest.mark.parametrize(
    ("shell", "cause"),
    [
        ("exit 5", "shell-runs-no-command"),
        (f"{RUN} | head -n 1", "shell-runs-no-command"),
        (f"printf Welcome; {RUN}", "shell-noise"),
        (f'echo "$SSH_ORIGINAL_COMMAND"; {RUN}', "shell-noise"),
        (f"{RUN}; echo Goodbye", "shell-noise"),
    ],
)
def test_login_shell_that_breaks_salt_ssh(sshd, shell, cause):
    sshd.force(shell)

    assert check_ssh(SshClient(), [sshd.target()], GENEROUS_S)["w-1"].cause == cause


@pytest.mark.parametrize(
    ("python", "pre_flight", "cause"),
    [
        ("echo '((3, 6, 8), [])'", "", "python-too-old"),
        ("echo '((3, 6, 8), [])'", "/etc/salt/ssh-preflight.sh", None),
        ("echo '((3, 99, 0), [])'; exit 1", "", "no-python"),
        ("echo \"((3, 99, 0), [('/tmp', 1), ('/var/tmp', 15)])\"", "", "no-temporary-space"),
    ],
)
def test_python_and_its_free_space(sshd, tmp_path, python, pre_flight, cause):
    (tmp_path / "python3").write_text(f"#!/bin/sh\n{python}\n")
    (tmp_path / "python3").chmod(0o755)
    sshd.force(f"PATH={tmp_path}:$PATH; export PATH; {RUN}")
    target = replace(sshd.target(), pre_flight=pre_flight)

    result = check_ssh(SshClient(), [target], GENEROUS_S)["w-1"]

    assert getattr(result, "cause", None) == cause


@pytest.mark.parametrize("sudo", [False, True])
def test_script_has_nothing_that_a_login_shell_would_change(sudo):
    assert set("'!\n\\").isdisjoint(build_script(sudo, "mark"))

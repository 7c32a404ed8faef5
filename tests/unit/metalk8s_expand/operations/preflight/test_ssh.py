"""Tests of the result of the SSH check.

tests/integration/test_check_ssh.py creates every condition of a host for real.
"""

from __future__ import annotations

import pytest

from metalk8s_expand.operations.preflight.ssh import build_script, check_ssh
from metalk8s_expand.platform.ssh.client import SshClient


def test_empty_list_of_hosts() -> None:
    assert check_ssh(SshClient(), [], timeout=5) == {}


@pytest.mark.parametrize("sudo", [False, True])
def test_every_login_shell_passes_the_command_on(sudo: bool) -> None:
    command = build_script(sudo, "mark")
    assert not set("'!\n\\") & set(command)
    assert len(command) < 1500


def test_at_most_one_python_runs_in_the_ordinary_case() -> None:
    assert build_script(False, "mark").count("sys.version_info") == 1

"""The order of OpenSSH's options, of which the first value counts."""

from __future__ import annotations

import itertools

from metalk8s_expand.platform.ssh.target import Target


def options(arguments: list[str]) -> list[str]:
    return [value for name, value in itertools.pairwise(arguments) if name == "-o"]


def test_first_options_win_over_all() -> None:
    assert options(Target("n", "h").build_ssh_command("X=y", connect_timeout=0.2))[0] == "X=y"
    assert "ConnectTimeout=1" in Target("n", "h").build_ssh_command(connect_timeout=0.2)
    assert not any("IdentityFile" in word for word in Target("n", "h").build_ssh_command())

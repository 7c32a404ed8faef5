"""Test which Salt versions get an older Python.

Without it the daemons of an old Salt do not communicate on the hosts.
"""

from __future__ import annotations

from pathlib import Path

import mock
import pytest
from metalk8s_lab.builders import chroot, salt_python


@pytest.mark.parametrize(
    ("version", "needs_older"),
    [("3006.27", True), ("3006.9", True), ("3007.15", False), ("3008.3", False)],
)
def test_older_python_is_installed_only_for_salt_3006(version: str, needs_older: bool) -> None:
    commands: list[tuple[str, ...]] = []
    with mock.patch.object(
        chroot.Chroot, "run", lambda self, *argv, timeout=60: commands.append(argv)
    ):
        program = salt_python.install(
            chroot.Chroot(Path("/r"), Path("/s")), version, "/opt/salt/python"
        )
        assert program == ("/opt/salt/python/bin/python3.11" if needs_older else "python3")
        assert bool(salt_python.list_cache_inputs(version)) is needs_older
        assert any("python3.11-minimal" in command for command in commands) is needs_older
        assert any("gcc" in command for command in commands) is not needs_older

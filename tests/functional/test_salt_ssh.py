"""Test the files of salt-ssh that a run prepares before several deployments need them."""

from __future__ import annotations

from pathlib import Path

import pytest
from saltfactories.manager import FactoriesManager

from metalk8s_expand.platform.salt.salt_ssh import SaltSsh
from tests import masters


@pytest.mark.full
def test_key_roster_and_archives_are_ready_before_deployments(
    salt_factories: FactoriesManager, tmp_path: Path
) -> None:
    roster = tmp_path / "roster"
    opts = masters.opts(masters.master(salt_factories, tmp_path, roster_file=str(roster)))
    SaltSsh(opts).create_shared_files()
    key = tmp_path / "pki" / "ssh" / "salt-ssh.rsa"
    thin = tmp_path / "cache" / "thin" / "thin.tgz"
    assert [path.is_file() for path in (key, thin)] == [True, True]
    assert roster.read_text() == "{}\n"
    times = [path.stat().st_mtime_ns for path in (key, thin)]
    SaltSsh(opts).create_shared_files()
    assert [path.stat().st_mtime_ns for path in (key, thin)] == times

"""salt-ssh loads the rosters under their documented names."""

from __future__ import annotations

from pathlib import Path

import pytest
from saltfactories.manager import FactoriesManager

from tests import masters


@pytest.mark.parametrize("name", ["metalk8s_expand", "kubernetes"])
def test_unusable_kubeconfig_is_reported(
    salt_factories: FactoriesManager, tmp_path: Path, name: str
) -> None:
    settings = {"kubeconfig": str(tmp_path / "absent")}
    master = masters.master(salt_factories, tmp_path, metalk8s_expand=settings)
    (tmp_path / "roster").touch()
    ssh = master.salt_ssh_cli(roster_file=str(tmp_path / "roster"), timeout=masters.LIMIT_S)
    result = ssh.run(f"--roster={name}", "test.ping", minion_tgt="worker-1")
    assert result.returncode != 0
    assert "kubeconfig" in result.stdout + result.stderr, result

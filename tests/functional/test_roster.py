"""salt-ssh loads the roster under its documented name."""

from __future__ import annotations

from pathlib import Path

from saltfactories.manager import FactoriesManager

from tests import masters


def test_unusable_kubeconfig_is_reported(salt_factories: FactoriesManager, tmp_path: Path) -> None:
    settings = {"kubeconfig": str(tmp_path / "absent")}
    master = masters.master(salt_factories, tmp_path, metalk8s_expand=settings)
    (tmp_path / "roster").touch()
    ssh = master.salt_ssh_cli(roster_file=str(tmp_path / "roster"), timeout=masters.LIMIT_S)
    result = ssh.run("--roster=metalk8s_expand", "test.ping", minion_tgt="worker-1")
    assert result.returncode != 0
    assert "kubeconfig" in result.stdout + result.stderr, result

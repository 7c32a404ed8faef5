"""Test what pip installs, from the wheel and from a git repository: Salt finds the plugins through the entry point.

The source tree is not on the path.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from tests import extension, masters
from tests.process.release.conftest import copy_working_tree


def install_from_git(base: Path) -> Path:
    """Commit this tree to a bare repository, install it with pip, and return the directory."""
    repository = copy_working_tree(base / "tree")
    repository.commit()
    cloned = repository.run("git", "clone", "--quiet", "--bare", ".", str(base / "bare.git"))
    assert cloned.returncode == 0, cloned.stderr
    site = base / "site-packages"
    # Build with the tools that are already installed, so that the test needs no network.
    options = ("--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--target", str(site))
    source = f"git+file://{base}/bare.git"
    result = subprocess.run(
        [sys.executable, "-m", "pip", "install", *options, source],
        check=False,
        capture_output=True,
        text=True,
        timeout=300,
        cwd=base,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return site


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(extension.install, id="wheel"),
        pytest.param(install_from_git, id="git", marks=pytest.mark.full),
    ],
)
def installed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    site: Path = request.param(tmp_path_factory.mktemp("installed"))
    return site


@pytest.fixture(scope="module")
def master(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory
) -> SaltMaster:
    return masters.master(salt_factories, tmp_path_factory.mktemp("master"), {})


def test_salt_run_finds_the_runner(installed: Path, master: SaltMaster) -> None:
    """An unconfigured master loads the runner, which reports the missing pillar key."""
    environment = extension.environment(installed)
    command = master.salt_run_cli(timeout=masters.LIMIT_S, environ=environment)
    result = command.run("metalk8s_expand.plan")
    assert "has no key metalk8s_expand" in result.data["error"]["message"]
    assert result.returncode == 2
    library = Path(command.run("metalk8s_expand.trees").data["library"])
    assert library.is_relative_to(installed)


def test_salt_ssh_finds_the_roster(installed: Path, master: SaltMaster) -> None:
    environment = extension.environment(installed)
    command = master.salt_ssh_cli(timeout=masters.LIMIT_S, environ=environment)
    result = command.run("--roster=metalk8s_expand", "test.ping", minion_tgt="worker-1")
    assert "kubeconfig" in result.stdout + result.stderr, result

"""Call the execution module through Salt's own loader: from ``salt.cmd``, Jinja and a minion."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from saltfactories.manager import FactoriesManager

from tests import extension, masters
from tests.fakes.runner import drifted
from tests.functional.expanding_master import ExpandingMaster

ORCHESTRATION = """
{% set manifest = salt["metalk8s_expand.manifest"]("w-1") %}
{% set ssh = salt["metalk8s_expand.check_ssh"]("far-1") %}
{% set registered = salt["metalk8s_expand.register"]("w-1", dry_run=opts.get("test") or False) %}

Report:
  test.succeed_without_changes:
    - name: {{ manifest.kind }} {{ registered.node }}, unreachable {{ ssh.unreachable | join }}
"""


@pytest.fixture
def master(salt_factories: FactoriesManager, tmp_path: Path) -> ExpandingMaster:
    """Return a master whose Node w-1 lacks its version label."""
    return ExpandingMaster(salt_factories, tmp_path, drifted("w-1"), example=ORCHESTRATION)


def test_salt_cmd_returns_the_manifest(master: ExpandingMaster) -> None:
    result = master.run("salt.cmd", "metalk8s_expand.manifest", "w-1")

    assert result.returncode == 0, result
    assert result.data["metadata"]["name"] == "w-1"


def test_salt_cmd_exits_with_4_for_an_unreachable_host(master: ExpandingMaster) -> None:
    result = master.run("salt.cmd", "metalk8s_expand.check_ssh", "far-1")

    assert result.returncode == 4, result
    assert list(result.data["unreachable"]) == ["far-1"]


def test_salt_cmd_reports_an_undeclared_node(master: ExpandingMaster) -> None:
    result = master.run("salt.cmd", "metalk8s_expand.register", "w-9")

    assert "CommandExecutionError: node w-9: the declaration does not list" in result.stdout


@pytest.mark.parametrize(("test", "version"), [(False, "2.0"), (True, None)])
def test_jinja_gets_data(master: ExpandingMaster, test: bool, version: str | None) -> None:
    result = master.run("state.orchestrate", "example", test=test)

    assert result.returncode == 0, result
    [states] = result.data["data"].values()
    assert [state["name"] for state in states.values()] == ["Node w-1, unreachable far-1"]
    assert master.label("w-1") == version


def test_synced_module_on_a_minion_points_to_the_master(tmp_path: Path) -> None:
    """The module must also find the library, which has the same name as its own file."""
    synced = tmp_path / "extmods"
    shutil.copytree(extension.ROOT / "salt" / "_modules", synced / "modules")
    shutil.copytree(extension.ROOT / "salt" / "_utils", synced / "utils")
    config = {"id": "w-1", "root_dir": str(tmp_path), "extension_modules": str(synced)}
    (tmp_path / "minion").write_text(json.dumps(config))
    salt_call = [sys.executable, "-c", "from salt.scripts import salt_call; salt_call()"]

    result = subprocess.run(
        [*salt_call, "--local", f"--config-dir={tmp_path}", "metalk8s_expand.manifest", "w-1"],
        cwd=tmp_path,
        env=extension.environment(),
        capture_output=True,
        text=True,
        timeout=masters.LIMIT_S,
        check=False,
    )

    assert result.returncode != 0
    assert "only works on the Salt master" in result.stderr

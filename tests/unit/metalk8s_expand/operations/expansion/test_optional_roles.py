"""Test the role ``registry``, and role labels that this project does not know."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.errors import SettingsError
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import MakeRunner

pytestmark = pytest.mark.usefixtures("rendered_pillars")

PREFIX = "node-role.kubernetes.io/"
REGISTRY = f"{PREFIX}registry"


@pytest.fixture
def _tree_with_registry(tmp_path: Path) -> None:
    sls = tmp_path / "tree/metalk8s/roles/registry/init.sls"
    sls.parent.mkdir(parents=True)
    sls.touch()


def declare(**entry: Any) -> dict[str, Any]:
    return {**PILLAR, "nodes": {"w-1": {"address": "192.0.2.3", **entry}}}


def deployed_worker(*labels: str) -> dict[str, Any]:
    worker = node("w-1")
    worker["metadata"]["uid"] = "uid-w-1"
    worker["metadata"]["labels"].update(dict.fromkeys(labels, ""))
    return worker


@pytest.mark.usefixtures("_tree_with_registry")
@pytest.mark.parametrize("roles", [["registry"], ["node", "registry"]])
def test_registry_is_a_role_where_the_saltenv_has_it(
    make_runner: MakeRunner, roles: list[str]
) -> None:
    runner = make_runner(pillar=declare(roles=roles, taints=["registry"]))

    plan = runner.plan()

    assert (plan["retcode"], plan["workers"][0]["roles"]) == (0, roles)


@pytest.mark.parametrize("existing", [[], [deployed_worker()]], ids=["new", "deployed"])
def test_registry_is_refused_where_the_saltenv_lacks_it(
    make_runner: MakeRunner, existing: list[Any]
) -> None:
    runner = make_runner(*existing, pillar=declare(roles=["node", "registry"]))

    plan = runner.plan()

    assert plan["retcode"] == SettingsError.retcode
    assert "metalk8s-2.0" in plan["workers"][0]["refused"]


@pytest.mark.usefixtures("_tree_with_registry")
def test_deployed_node_gains_the_role_without_a_deployment(make_runner: MakeRunner) -> None:
    runner = make_runner(deployed_worker(), pillar=declare(roles=["node", "registry"]))

    [result] = runner.expand()["nodes"]

    assert [step["name"] for step in result["steps"]] == ["register", "verify"]
    assert REGISTRY in runner.cluster.kube.node("w-1")["metadata"]["labels"]


@pytest.mark.parametrize("role", ["registry", "gpu"])
def test_undeclared_label_and_taint_of_a_deployed_node_stay(
    make_runner: MakeRunner, role: str
) -> None:
    worker = deployed_worker(PREFIX + role)
    worker["spec"] = {"taints": [{"key": PREFIX + role, "effect": "NoSchedule"}]}

    plan = make_runner(worker, pillar=declare(profile="worker")).plan()

    assert (plan["retcode"], plan["unchanged"]) == (0, ["w-1"])


@pytest.mark.parametrize("role", ["registry", "gpu"])
def test_other_role_can_be_declared_as_a_label(make_runner: MakeRunner, role: str) -> None:
    runner = make_runner(
        deployed_worker(), pillar=declare(profile="worker", labels={PREFIX + role: ""})
    )

    assert runner.expand()["ok"]

    assert PREFIX + role in runner.cluster.kube.node("w-1")["metadata"]["labels"]
    assert runner.plan()["unchanged"] == ["w-1"]


@pytest.mark.parametrize("role", ["bootstrap", "ca", "minion"])
def test_role_that_metalk8s_assigns_is_not_suggested(make_runner: MakeRunner, role: str) -> None:
    runner = make_runner(pillar=declare(profile="worker", labels={PREFIX + role: ""}))

    with pytest.raises(SettingsError) as raised:
        runner.plan()

    assert "to roles" not in str(raised.value)

"""``manifest``, ``register`` and ``declare``."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml

from metalk8s_expand.cluster.nodes import ssh_annotations
from metalk8s_expand.platform.errors import ConflictError, SettingsError
from tests.fakes.nodes import infra
from tests.fakes.prepared import record_preparation
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import MakeRunner


class TestManifest:
    def test_manifest_of_declared_node_has_its_taints(self, make_runner: MakeRunner) -> None:
        manifest = yaml.safe_load(make_runner().manifest("i-1"))
        assert manifest["metadata"]["name"] == "i-1"
        assert manifest["spec"]["taints"] == [
            {"key": "node-role.kubernetes.io/infra", "effect": "NoSchedule"}
        ]

    def test_manifest_of_undeclared_node_uses_arguments(self, make_runner: MakeRunner) -> None:
        manifest = yaml.safe_load(
            make_runner().manifest("w-9", profile="worker", address="192.0.2.9")
        )
        assert manifest["metadata"]["annotations"]["metalk8s.scality.com/ssh-host"] == "192.0.2.9"

    def test_manifest_of_unknown_node_is_rejected(self, make_runner: MakeRunner) -> None:
        with pytest.raises(SettingsError):
            make_runner().manifest("w-9")


class TestDeclare:
    def adopted(self, name: str = "w-1", deployed: bool = True) -> dict[str, Any]:
        """Return a Node as MetalK8s's UI registers it: with each default of SSH as annotation."""
        node_obj = node(name, deployed)
        annotations = node_obj["metadata"]["annotations"]
        annotations |= {ssh_annotations.PORT: "22", ssh_annotations.USER: "root"}
        node_obj["metadata"]["labels"]["example.com/disk"] = "010"
        return node_obj

    def test_plan_of_printed_declaration_has_nothing_to_do(self, make_runner: MakeRunner) -> None:
        nodes = [self.adopted("w-1"), node("w-2"), self.adopted("i-1")]
        text = make_runner(*nodes, pillar=None, __cli="salt-run").declare()
        declared = yaml.safe_load(text)["metalk8s_expand"]
        result = make_runner(*nodes, pillar=declared).plan(None)
        assert (result["unchanged"], result["workers"]) == (["w-1", "w-2", "i-1"], [])
        assert declared["nodes"]["i-1"]["profile"] == "infra"

    def test_registered_node_is_deployed_as_it_is(self, make_runner: MakeRunner) -> None:
        nodes = [self.adopted(deployed=False)]
        result = make_runner(*nodes, pillar=None).declare()
        [planned] = make_runner(*nodes, pillar=result["declaration"]["metalk8s_expand"]).plan(None)[
            "workers"
        ]
        steps = [step["name"] for step in planned["steps"]]
        assert (steps, planned["changes"]) == (["check_ssh", "preflight", "deploy", "verify"], [])

    def test_result_names_nodes_that_are_not_described(self, make_runner: MakeRunner) -> None:
        boot = infra("boot")
        boot["metadata"]["labels"]["node-role.kubernetes.io/bootstrap"] = ""
        result = make_runner(self.adopted(), boot, pillar=None).declare()
        json.dumps(result)
        assert list(result["undescribed"]) == ["boot"]
        assert "# boot is not described: it is the bootstrap node" in result["yaml"]
        assert list(result["declaration"]["metalk8s_expand"]["nodes"]) == ["w-1"]
        assert yaml.safe_load(result["yaml"]) == result["declaration"]

    def test_named_node_that_cannot_be_described_is_an_error(self, make_runner: MakeRunner) -> None:
        call = make_runner(self.adopted(), infra("i-2"), pillar=None)
        with pytest.raises(ConflictError) as caught:
            call.declare("i-2,w-1")
        assert "metalk8s.scality.com/version" in str(caught.value.problems[0])
        assert list(call.declare("*")["undescribed"]) == ["i-2"]

    def test_name_of_no_node_is_an_error(self, make_runner: MakeRunner) -> None:
        with pytest.raises(SettingsError, match="arguments"):
            make_runner(self.adopted(), pillar=None).declare("w-9")

    def test_profile_and_key_directory_of_pillar_are_used(self, make_runner: MakeRunner) -> None:
        node_obj = self.adopted()
        node_obj["metadata"]["annotations"][ssh_annotations.KEY_PATH] = "/srv/keys/salt-bootstrap"
        fast = {"roles": ["node"], "labels": {"example.com/disk": "010"}}
        own = {"key_directory": "/srv/keys", "profiles": {"fast": fast}, "nodes": {}}
        declared = make_runner(node_obj, pillar=own).declare()["declaration"]["metalk8s_expand"]
        assert declared["nodes"] == {"w-1": {"profile": "fast", "address": "192.0.2.3"}}
        assert (declared["key_directory"], declared["profiles"]) == ("/srv/keys", {"fast": fast})

    def test_declare_writes_nothing(self, make_runner: MakeRunner) -> None:
        call = make_runner(self.adopted(), pillar=None)
        call.declare()
        assert call.cluster.kube.writes == []


def test_register_creates_cordoned_node_once(make_runner: MakeRunner) -> None:
    call = make_runner()
    assert call.register("w-1")["changes"]
    node_obj = call.cluster.kube.node("w-1")
    assert node_obj is not None
    assert node_obj["spec"]["unschedulable"] is True
    assert call.register("w-1") == {"node": "w-1", "changes": []}


def test_register_refuses_a_prepared_master(make_runner):
    pillar = {**PILLAR, "nodes": {"cp-1": {"profile": "control-plane", "address": "192.0.2.9"}}}
    runner = make_runner(pillar=pillar)
    assert "error" not in runner.register("cp-1", dry_run=True)
    record_preparation(runner.cluster, pillar, "cp-1")
    with pytest.raises(ConflictError) as caught:
        runner.register("cp-1")
    assert [problem.code for problem in caught.value.problems] == ["prepared-master-registered"]
    assert runner.cluster.kube.node("cp-1") is None

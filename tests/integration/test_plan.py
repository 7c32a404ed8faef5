"""Test the plan with a real API server.

The plan changes nothing, ``register`` reports the same changes, and a run makes exactly these changes.
"""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.platform.errors import ConflictError, UnreachableError
from tests.fakes.etcd_members import FakeEtcd
from tests.integration.apiserver import ApiServer
from tests.integration.master import DECLARED, ROOT, Master
from tests.timing import does_not_hang


@pytest.fixture
def master(salt_factories: FactoriesManager, server: ApiServer, tmp_path: Path) -> Iterator[Master]:
    """Return a master; no declared Node exists before or after the test."""
    configured_master = Master(salt_factories, server, tmp_path)
    yield configured_master
    for name in DECLARED["nodes"]:
        ClusterContext.from_opts(configured_master.opts).kube.request(
            "DELETE", f"/api/v1/nodes/{name}"
        )


def everything(master: Master) -> dict[str, str]:
    """Return the resourceVersion of each object that a plan could change."""
    kube = ClusterContext.from_opts(master.opts).kube
    paths = (
        "/api/v1/nodes",
        "/api/v1/namespaces/kube-system/configmaps",
        "/apis/coordination.k8s.io/v1/leases",
    )
    objects = [(path, resource["metadata"]) for path in paths for resource in kube.list_all(path)]
    return {
        f"{path}/{meta['name']}": meta["resourceVersion"]
        for path, meta in objects
        # The API server renews its own Leases periodically.
        if not meta["name"].startswith("apiserver-")
    }


def changes(plan: dict[str, Any], name: str) -> dict[str, tuple[Any, Any]]:
    nodes = {entry["node"]: entry for entry in plan["control_plane"] + plan["workers"]}
    return {
        change["path"]: (change["found"], change["wanted"]) for change in nodes[name]["changes"]
    }


def test_plan_changes_nothing(master: Master) -> None:
    master.commands.register("plan-gpu")
    before = everything(master)
    plan = master.commands.plan(None)
    master.commands.register("plan-w", dry_run=True)
    master.commands.register("plan-gpu", dry_run=True)
    assert everything(master) == before
    assert [wave["nodes"] for wave in plan["waves"]] == [["plan-cp"], ["plan-gpu", "plan-w"]]


def test_register_shows_the_same_difference(master: Master) -> None:
    master.commands.register("plan-gpu")
    kube = ClusterContext.from_opts(master.opts).kube
    kube.merge_patch_node(
        "plan-gpu", {"metadata": {"labels": {manifest.VERSION_LABEL: "1.0", "example.com/g": "2"}}}
    )
    planned = changes(master.commands.plan(None), "plan-gpu")
    preview = master.commands.register("plan-gpu", dry_run=True)
    assert {each["path"]: (each["found"], each["wanted"]) for each in preview["changes"]} == planned
    assert planned == {
        f"metadata.labels[{manifest.VERSION_LABEL}]": ("1.0", "2.0.0"),
        "metadata.labels[example.com/g]": ("2", "1"),
    }
    assert master.commands.register("plan-gpu")["changes"] == preview["changes"]
    assert master.commands.register("plan-gpu")["changes"] == []


def test_orchestration_that_is_rejected_changes_no_node(master: Master) -> None:
    """An expansion is rejected, because no Node of this cluster has the etcd role."""
    shutil.copytree(ROOT / "salt" / "metalk8s_expand", master.base / "sls" / "metalk8s_expand")
    for name in ("plan-cp", "plan-w"):
        preview = master.commands.register(name, dry_run=True)
        assert master.commands.register(name)["changes"] == preview["changes"] != []
    before = everything(master)
    for arguments in ((), ("test=True",)):
        code, [failed_state] = master.orchestrate("metalk8s_expand.expand", *arguments)
        assert (code, failed_state["result"], failed_state["changes"]) == (1, False, {})
        assert "no Node has the etcd role" in failed_state["comment"], failed_state
    assert {key: before[key] for key in before if "nodes" in key} == {
        key: value for key, value in everything(master).items() if "nodes" in key
    }


def test_label_and_taint_dropped_from_declaration_are_removed(master: Master) -> None:
    master.commands.register("plan-gpu")
    kube = ClusterContext.from_opts(master.opts).kube
    kube.merge_patch_node("plan-gpu", {"metadata": {"labels": {"example.com/theirs": "x"}}})
    master.declare(
        {
            **DECLARED,
            "nodes": {
                **DECLARED["nodes"],
                "plan-gpu": {"profile": "worker", "address": "192.0.2.2"},
            },
        }
    )
    planned = changes(master.commands.plan("plan-gpu"), "plan-gpu")
    assert planned == {
        "metadata.labels[example.com/g]": ("1", None),
        "spec.taints[example.com/gpu:NoSchedule]": ("a", None),
    }
    master.commands.register("plan-gpu")
    node = kube.node("plan-gpu")
    assert node is not None
    assert node["metadata"]["labels"]["example.com/theirs"] == "x"
    assert "example.com/g" not in node["metadata"]["labels"]
    assert [
        taint for taint in node["spec"].get("taints", []) if taint["key"] == "example.com/gpu"
    ] == []
    assert master.commands.register("plan-gpu")["changes"] == []


def test_plan_of_changed_cluster_is_rejected(master: Master) -> None:
    member = Member(1, "boot", ("https://192.0.2.9:2380",), healthy=True, cluster_id=1)
    # The etcd of the API server belongs to no Node.
    etcd: Any = FakeEtcd(member)
    with (
        mock.patch.object(verification, "find_etcd_problems", return_value=[]),
        mock.patch.object(ClusterContext, "connect_etcd", return_value=etcd),
    ):
        digest = master.commands.plan("plan-w")["digest"]
        assert master.commands.plan("plan-w")["digest"] == digest
        master.commands.register("plan-w")
        with pytest.raises(ConflictError, match="the plan has changed") as error:
            master.commands.expand(None, plan=digest)
        [problem] = error.value.problems
        assert (problem.code, problem.node) == ("node-plan-changed", "plan-w")
        assert "the step register is no longer in the plan" in problem.text


@pytest.mark.full
def test_api_that_never_responds_is_unreachable(
    salt_factories: FactoriesManager, server: ApiServer, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = yaml.safe_load(server.admin.read_text())
        config["clusters"][0]["cluster"]["server"] = (
            f"https://127.0.0.1:{listener.getsockname()[1]}"
        )
        (tmp_path / "silent.conf").write_text(json.dumps(config))
        master = Master(salt_factories, server, tmp_path, tmp_path / "silent.conf")
        # A unit test with a fake clock checks that the request ends before a lock would expire.
        with does_not_hang():
            code, document = master.run("metalk8s_expand.expand")
    assert code == UnreachableError.retcode
    assert "did not respond to" in json.dumps(document)

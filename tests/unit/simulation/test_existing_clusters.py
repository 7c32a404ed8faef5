"""A cluster that was built without the extension."""

import pytest

from metalk8s_expand.cluster.nodes import ssh_annotations
from metalk8s_expand.deployments.metalk8s.releases import NETWORK_TAINT
from tests.simulation import situations

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.inherit_cluster(tmp_path)


def list_codes(details):
    return [each["code"] for each in details]


@pytest.mark.parametrize("defaults", [{}, {"user": "ops", "sudo": True, "port": 2222}])
def test_imported_entries_fit_any_defaults(operator, cluster, defaults):
    cluster.pillar["defaults"]["ssh"] = defaults
    cluster.power_on("w-2")

    operator.import_nodes()

    plan = cluster.plan()
    assert len(plan["unchanged"]) == 5
    assert "ssh-settings-undeclared" not in list_codes(plan["warning_details"])


@pytest.mark.parametrize("command", ["expand", "register w-1"])
@pytest.mark.parametrize(
    "changes",
    [{}, {"host": "w-1.example.com", "port": "2222", "key_path": "/root/key", "sudo": "false"}],
)
def test_entry_without_ssh_settings_keeps_the_annotations(operator, cluster, command, changes):
    annotations = cluster.node("w-1")["metadata"]["annotations"]
    annotations.update({ssh_annotations.ROSTER_KEYS[key]: value for key, value in changes.items()})
    before = dict(annotations)
    cluster.declare("w-1")
    cluster.declare_like("w-1", "w-1", labels={"new": "label"})

    assert operator.run(command).exit_code == 0

    assert cluster.node("w-1")["metadata"]["annotations"] == before
    assert "ssh-settings-undeclared" in list_codes(cluster.plan()["warning_details"])


def test_declared_default_replaces_an_annotation(cluster):
    cluster.declare("w-1")
    cluster.pillar["defaults"]["ssh"] = {"user": "root", "sudo": False}

    assert cluster.expand()["ok"]

    annotations = cluster.node("w-1")["metadata"]["annotations"]
    assert annotations.keys().isdisjoint([ssh_annotations.USER, ssh_annotations.SUDO])


@pytest.mark.parametrize(
    ("key", "effect", "is_mentioned"),
    [
        (NETWORK_TAINT, "NoExecute", False),
        ("ToBeDeletedByClusterAutoscaler", "NoSchedule", False),
        ("example.com/maintenance", "NoExecute", True),
    ],
)
def test_temporary_taint_does_not_return(operator, cluster, key, effect, is_mentioned):
    cluster.node("w-1")["spec"]["taints"] = [{"key": key, "effect": effect}]
    result = cluster.call("declare", "w-1")
    cluster.pillar["nodes"] = result["declaration"]["metalk8s_expand"]["nodes"]
    cluster.node("w-1")["spec"]["taints"] = []

    assert cluster.expand()["unchanged"]
    assert ("w-1" in result["left_out"]) == is_mentioned

"""A command only exits with 0 if it has seen its goal at the end."""

import pytest

from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX
from tests.simulation.machines import MINION

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


@pytest.mark.parametrize("part", ["Node", "key", "member"])
def test_removal_fails_if_a_part_is_back_at_its_end(cluster, part):
    machine, member = cluster.machine("cp-1"), cluster.member("cp-1")
    cluster.power_off("cp-1")
    node = cluster.node("cp-1")
    bring_back = {
        "Node": lambda: cluster.kube.put("/api/v1/nodes", node),
        "key": lambda: cluster.keys.receive(machine),
        "member": lambda: cluster.etcd.put(member),
    }
    cluster.when(lambda: cluster.nodes_with("proxy reloaded"), bring_back[part])
    report = cluster.remove("cp-1", force=True)
    error = report["nodes"][0]["error"]
    assert (report["retcode"], error["code"]) == (8, "node-partly-removed")
    assert "removed" not in report
    assert error["commands"][0] == f"{PREFIX}remove_node cp-1 force=True"
    assert cluster.run(error["commands"][0])["ok"]
    assert cluster.is_removed("cp-1")


def test_replacement_fails_if_its_new_node_dies_during_the_removal(cluster):
    cluster.declare("w-9")
    cluster.when(lambda: cluster.nodes_with("wiped"), lambda: cluster.power_off("w-9"))
    error = cluster.replace("w-1", new="w-9")["error"]
    assert error["code"] == "replacement-not-ready"
    cluster.power_on("w-9")
    assert cluster.run(error["commands"][0])["ok"]


def test_replacement_fails_if_its_old_host_returns_during_the_deployment(cluster):
    old = cluster.machine("w-1")
    cluster.power_off("w-1")
    cluster.declare("w-9")
    cluster.when(lambda: cluster.deployments_of("w-9"), lambda: cluster.boot_removed(old))
    report = cluster.replace("w-1", new="w-9", force=True)
    assert (report["error"]["code"], "replaced" in report) == ("node-partly-removed", False)


def test_expansion_fails_if_a_node_recovers_without_its_minion(cluster):
    def boot_without_minion():
        cluster.power_on("w-1")
        cluster.stop("w-1", MINION)

    cluster.power_off("w-1")
    cluster.declare("w-2")
    cluster.when(lambda: cluster.deployments_of("w-2"), boot_without_minion)
    [error] = filter(None, (node["error"] for node in cluster.expand()["nodes"]))
    assert [each["code"] for each in error["problem_details"]] == ["minion-unresponsive"]
    assert cluster.run(error["commands"][0])["ok"]

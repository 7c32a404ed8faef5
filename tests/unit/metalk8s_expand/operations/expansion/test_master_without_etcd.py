"""A master without etcd works on MetalK8s, and is rejected by the standalone deployment."""

import pytest

from tests.simulation.cluster import METALK8S, STANDALONE, Cluster
from tests.simulation.examples import get_error
from tests.simulation.removal import create_cluster

MASTER = {"roles": ["master"], "address": "192.0.2.9"}


def make_master_only(cluster, name):
    entry = cluster.pillar["nodes"][name]
    del entry["profile"]
    entry["roles"] = ["master"]


def test_master_joins_without_changing_etcd(metalk8s):
    metalk8s.declare("cp-1")
    make_master_only(metalk8s, "cp-1")

    assert metalk8s.expand()["retcode"] == 0

    assert (metalk8s.etcd.changed, metalk8s.side_effects) == ([], [("proxy reloaded", "boot")])
    assert metalk8s.plan()["unchanged"] == ["cp-1"]
    declared = metalk8s.call("declare", "cp-1")["declaration"]["metalk8s_expand"]
    assert declared["nodes"]["cp-1"]["roles"] == ["master"]
    assert metalk8s.call("health").get("error") is None


def test_master_joins_after_new_etcd_members(metalk8s):
    metalk8s.declare("cp-1", "cp-2")
    make_master_only(metalk8s, "cp-1")

    assert metalk8s.expand()["retcode"] == 0

    assert metalk8s.deployments_of("cp-2")[0].ended <= metalk8s.deployments_of("cp-1")[0].started


def test_master_is_removed_without_changing_etcd(tmp_path, simulation):
    cluster = create_cluster(tmp_path, METALK8S)
    make_master_only(cluster, "cp-1")
    del cluster.node("cp-1")["metadata"]["labels"]["node-role.kubernetes.io/etcd"]
    del cluster.etcd.listed[1]

    assert cluster.remove("cp-1")["retcode"] == 0

    assert (cluster.etcd.changed, cluster.nodes_with("snapshot")) == ([], [])
    assert cluster.kube.node("cp-1") is None


def test_standalone_deployment_rejects_the_declaration(tmp_path, simulation):
    cluster = Cluster(tmp_path, STANDALONE)
    nodes = {"m-1": MASTER, "m-2": {"profile": "api", "address": "192.0.2.8"}}
    cluster.pillar.update(profiles={"api": {"roles": ["master"]}}, nodes=nodes)

    result = cluster.expand()

    assert get_error(result) == (2, "invalid-declaration")
    assert [problem["path"] for problem in result["error"]["problems"]] == [
        "metalk8s_expand:nodes:m-1:roles",
        "metalk8s_expand:profiles:api:roles",
    ]


@pytest.mark.parametrize("function", ["plan", "manifest", "register", "add_node"])
def test_standalone_deployment_rejects_the_arguments(tmp_path, simulation, function):
    result = Cluster(tmp_path, STANDALONE).call(function, "m-1", **MASTER)

    assert get_error(result) == (2, "invalid-argument")

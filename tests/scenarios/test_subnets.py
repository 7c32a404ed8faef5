"""The Pod test crosses a subnet where there is one, because only that needs Calico's tunnel."""

import pytest

from tests.results import read_deployment
from tests.simulation.cluster import Cluster
from tests.simulation.routing import CALICO_ADDRESS

pytestmark = pytest.mark.heavy

NEW = "w-9"
OTHER_SUBNET = "198.51.100"


def create_cluster(tmp_path, remote, local):
    """Return a cluster with this many peers outside the new node's subnet, and inside it."""
    cluster = Cluster(tmp_path)
    neighbors = [f"w-{number}" for number in range(1, local + 1)]
    for number, name in enumerate([NEW, *neighbors], 10):
        cluster.routing.interfaces[name] = f"{OTHER_SUBNET}.{number}/24"
    if others := [*neighbors, *(f"w-{number}" for number in range(5, remote + 4))]:
        cluster.add(*others)
    cluster.declare(NEW)
    cluster.kube.pod_network.created_pods.clear()
    return cluster


def list_hosts(cluster):
    return [pod["spec"]["nodeName"] for pod in cluster.kube.pod_network.created_pods]


def test_each_node_is_tested_across_subnets_with_two_pods(tmp_path):
    cluster = create_cluster(tmp_path, remote=2, local=3)
    assert cluster.expand()["untested"] == []
    cluster.kube.pod_network.created_pods.clear()

    assert not cluster.call("health", probe=True).get("error")

    hosts = list_hosts(cluster)
    is_inside = [name in cluster.routing.interfaces for name in hosts]
    assert len(hosts) == 2 * 6
    assert all(node != peer for node, peer in zip(is_inside[::2], is_inside[1::2], strict=True))
    assert {"boot", "w-5"} <= set(hosts[1::2])


@pytest.mark.parametrize(
    ("remote", "local", "blocked"),
    [(1, 0, [NEW]), (2, 0, [NEW]), (2, 3, [NEW]), (1, 2, [NEW]), (2, 2, [NEW, "w-1", "w-2"])],
)
def test_node_without_a_tunnel_fails(tmp_path, remote, local, blocked):
    cluster = create_cluster(tmp_path, remote, local)
    cluster.routing.without_tunnel.update(blocked)

    error = read_deployment(cluster.expand(), NEW)["error"]

    assert error["code"] == "probe-failed"
    assert f"{OTHER_SUBNET}.0/24" in error["hint"]
    assert cluster.node(NEW)["spec"]["unschedulable"]
    cluster.routing.without_tunnel.clear()
    assert cluster.expand()["retcode"] == 0


@pytest.mark.parametrize("local", [1, 2])
def test_neighbor_does_not_make_up_for_the_only_remote_peer(tmp_path, local):
    cluster = create_cluster(tmp_path, remote=1, local=local)
    cluster.routing.without_tunnel.add("boot")

    report = cluster.expand()

    [untested] = report["untested"]
    assert (report["retcode"], "IP-in-IP" in untested) == (0, True)
    assert read_deployment(cluster.expand(NEW, probe=True), NEW)["error"]["code"] == "probe-failed"


@pytest.mark.parametrize("remote", [1, 2])
@pytest.mark.parametrize("peer_fault", ["forwarding", "full"])
@pytest.mark.parametrize("node_fault", [None, "inbound"])
def test_broken_remote_peer_neither_blames_nor_hides_the_node(
    tmp_path, remote, peer_fault, node_fault
):
    cluster = create_cluster(tmp_path, remote, local=2)
    cluster.kube.pod_network.faults.update({"boot": peer_fault, NEW: node_fault})

    error = read_deployment(cluster.expand(), NEW)["error"]

    assert (error and error["code"]) == ("probe-failed" if node_fault else None)


@pytest.mark.parametrize("suffix", ["", "/99", "/\x1b"])
def test_peer_with_an_unknown_subnet_is_still_used(tmp_path, suffix):
    cluster = create_cluster(tmp_path, remote=1, local=0)
    annotations = cluster.node("boot")["metadata"]["annotations"]
    annotations[CALICO_ADDRESS] = cluster.machine("boot").address + suffix

    assert (cluster.expand()["untested"], list_hosts(cluster)) == ([], ["boot", NEW])

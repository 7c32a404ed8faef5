"""The workload plane of the imitations: its BGP port, its addresses and the routes to Pods."""

import pytest

from tests.lab import faults
from tests.lab.clusters import Cluster, runs_on
from tests.lab.hosts import get, on, run_successfully, runner
from tests.lab.imitation import METALK8S_134
from tests.lab.snapshots import changes, keeps, new_cluster
from tests.lab.test_existing_cluster import built_by_hand
from tests.lab.test_metalk8s import expanded

pytestmark = runs_on(METALK8S_134)

SINGLE_PLANE = Cluster("134-single-plane", 3, {**METALK8S_134.settings, "LAB_PLANES": "1"})


def get_pod_subnet(name):
    return get("node", name)["spec"]["podCIDR"]


def read_gateway(name, peer):
    return on(name, "ip", "route", "show", get_pod_subnet(peer)).stdout.split()[2]


def withhold_route(name, peer):
    """flannel restores a deleted route within seconds, so it is paused."""
    subnet = get_pod_subnet(peer)
    return faults.shell(
        name,
        f"pkill -STOP --exact flanneld; ip route delete {subnet}",
        f"ip route replace {subnet} via {read_gateway(name, peer)}; pkill -CONT --exact flanneld",
    )()


def list_errors(nodes):
    findings = runner("preflight", nodes)[1]["findings"]
    return {(each["node"], each["code"]) for each in findings if each["severity"] == "error"}


@keeps(expanded)
def test_pods_use_the_workload_plane_and_services_use_iptables():
    assert read_gateway("worker-1", "cp-1") == "10.201.0.11"
    assert "KUBE-SVC" in on("worker-1", "iptables-save", "--table=nat").stdout


@keeps(expanded)
def test_preflight_finds_a_bgp_port_that_is_blocked_in_either_direction():
    with (
        faults.firewall("cp-2", "input", "tcp dport 179 reject")(),
        faults.firewall("infra-1", "output", "tcp dport 179 drop")(),
    ):
        assert list_errors("cp-2,infra-1") == {("cp-2", "bgp"), ("infra-1", "bgp")}


# The run waits a minute for the route.
@pytest.mark.full
@keeps(built_by_hand)
def test_health_names_the_peer_whose_route_is_withheld():
    with withhold_route("worker-1", "cp-1"):
        code, result, _ = runner("health", "worker-1", "probe=True")

    assert code == 8, result
    [problem] = result["error"]["problem_details"]
    assert (problem["code"], problem["node"]) == ("probe-failed", "worker-1")
    assert "cp-1" in problem["message"]


@pytest.mark.full
@runs_on(SINGLE_PLANE)
@changes(new_cluster)
def test_node_joins_a_cluster_with_a_single_plane():
    with faults.firewall("infra-1", "input", "tcp dport 179 drop")():
        assert list_errors("infra-1") == {("infra-1", "bgp")}

    report = run_successfully("expand", "infra-1", "probe=True")

    assert report["untested"] == []
    assert read_gateway("infra-1", "bootstrap") == "10.200.0.10"

"""A node whose Pod network is broken is reported as failed, and working nodes are not."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_network

import pytest

from tests.lab.hosts import get, kubectl, lab, on, run_successfully, runner
from tests.lab.removals import succeeded
from tests.lab.snapshots import changes, keeps
from tests.lab.standalone import expanded

pytestmark = [pytest.mark.full, keeps(expanded)]

POD_NETWORK = ip_network("10.233.0.0/16")
# Not ip_forward, which the CNI bridge plugin turns on again whenever a Pod starts.
BRIDGE_FORWARDING = "/proc/sys/net/ipv4/conf/cni0/forwarding"


@contextmanager
def disable_forwarding(host: str) -> Iterator[None]:
    # The first Pod after a boot creates the bridge.
    run_successfully("health", host, "probe=True")
    on(host, "tee", BRIDGE_FORWARDING, stdin="0")
    try:
        yield
    finally:
        on(host, "tee", BRIDGE_FORWARDING, stdin="1")


def list_unhealthy_nodes(problem_code: str, *arguments: str) -> list[str]:
    code, result, _ = runner("health", *arguments)
    assert code == 8, result
    problems = result["error"]["problem_details"]
    return [problem["node"] for problem in problems if problem["code"] == problem_code]


def test_health_finds_the_control_plane_node_that_does_not_forward() -> None:
    with disable_forwarding("cp-1"):
        assert list_unhealthy_nodes("probe-failed", "probe=True") == ["cp-1"]
    code, result, _ = runner("health", "probe=True")
    assert (code, result["untested"]) == (0, []), result


def test_node_that_loses_half_of_the_lookups_is_the_only_one_to_fail() -> None:
    """infra-1 runs one of the two CoreDNS Pods, so lookups fail on all nodes."""
    with disable_forwarding("infra-1"):
        assert list_unhealthy_nodes("probe-failed", "infra-1,worker-1", "probe=True") == ["infra-1"]


def test_deployed_node_stays_cordoned_until_its_pods_work() -> None:
    with disable_forwarding("worker-1"):
        code, report, _ = runner("expand", "worker-1", "redeploy=True")
    was_cordoned = get("node", "worker-1")["spec"].get("unschedulable")
    retry_code, retry, _ = runner("expand", "worker-1")

    assert (code, was_cordoned) == (8, True), report
    assert report["nodes"][0]["error"]["code"] == "probe-failed"
    assert (retry_code, retry["untested"]) == (0, []), retry
    assert "deploy" not in [step["name"] for step in retry["nodes"][0]["steps"]]
    assert not get("node", "worker-1")["spec"].get("unschedulable")


@changes(expanded)
def test_full_pod_network_is_predicted_and_fails_the_node() -> None:
    # A few Nodes with large subnets fill the network, without the Pods of hundreds of Nodes.
    free = [POD_NETWORK]
    for node in get("nodes")["items"]:
        used = ip_network(node["spec"]["podCIDR"])
        [parent] = [network for network in free if used.subnet_of(network)]
        free.remove(parent)
        free += parent.address_exclude(used)
    fillers = [
        {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": f"filler-{number}", "labels": {"filler": "true"}},
            "spec": {"podCIDR": str(network)},
        }
        for number, network in enumerate(free)
    ]
    add = ("add_node", "worker-2", "address=10.200.0.15", "profile=worker")
    try:
        kubectl("create", "--filename=-", stdin="\n".join(map(json.dumps, fillers)))
        code, report, _ = runner(*add)
        assert (code, report["nodes"][0]["error"]["code"]) == (8, "pod-cidr-missing"), report
        assert get("node", "worker-2")["spec"]["unschedulable"]
        assert list_unhealthy_nodes("pod-cidr-missing") == ["worker-2"]
    finally:
        kubectl("delete", "nodes", "--selector=filler")
        succeeded("remove_node", "worker-2")
        lab("reset", "worker-2")

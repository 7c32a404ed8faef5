"""The Pod test fails a node that is at fault, and never a node that works."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mock
import pytest

from metalk8s_expand.operations.pod_test.pods import (
    ACCOUNT_PATH,
    EVENTS_PATH,
    PODS_PATH,
    SERVICES_PATH,
)
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.nodes import READY
from tests.fakes.pod_network import SANDBOX_ERROR
from tests.results import read_deployment
from tests.simulation.cluster import Cluster

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(tmp_path: Path, simulation) -> Cluster:
    """Return a cluster of one node, in which w-1 is declared."""
    cluster = Cluster(tmp_path)
    cluster.declare("w-1")
    return cluster


@pytest.fixture
def faults(cluster: Cluster) -> dict[str, str]:
    return cluster.kube.pod_network.faults


def list_failures(report: dict[str, Any]) -> dict[str, str]:
    failures = {node["name"]: node["error"]["code"] for node in report["nodes"] if node["error"]}
    assert report["retcode"] == (8 if failures else 0)
    return failures


def list_health_problems(cluster: Cluster, code: str, **arguments: Any) -> list[str]:
    error = cluster.call("health", **arguments).get("error") or {}
    assert not error or error["code"] == "cluster-unhealthy", error["text"]
    return [item["node"] for item in error.get("problem_details", ()) if item["code"] == code]


def is_cordoned(cluster: Cluster, name: str = "w-1") -> bool:
    return bool(cluster.node(name)["spec"].get("unschedulable"))


def forbid(cluster: Cluster, forbidden: str) -> None:
    def fail(request: str) -> None:
        if request == forbidden:
            raise UnreachableError("forbidden", code="api-forbidden", retry=False)

    cluster.kube.fail = fail


def test_each_deployed_node_costs_two_pods_once(cluster: Cluster) -> None:
    cluster.declare("cp-1", "infra-1")
    report = cluster.expand()
    assert (list_failures(report), report["untested"]) == ({}, [])
    assert cluster.expand()["unchanged"]
    network = cluster.kube.pod_network
    assert (len(network.created_pods), network.pods, network.services) == (6, {}, {})
    assert not any(pod["spec"]["automountServiceAccountToken"] for pod in network.created_pods)
    assert network.namespace["metadata"]["labels"] == {
        "pod-security.kubernetes.io/enforce": "baseline"
    }
    for container in (each for pod in network.created_pods for each in pod["spec"]["containers"]):
        resources = container["resources"]
        assert resources["requests"].keys() == resources["limits"].keys() == {"cpu", "memory"}


@pytest.mark.parametrize(
    ("name", "fault"),
    [("w-1", "sandbox"), ("infra-1", "dns"), ("cp-1", "forwarding")],
)
def test_broken_node_stays_cordoned_until_it_passes(
    cluster: Cluster, faults: dict[str, str], name: str, fault: str
) -> None:
    cluster.declare(name)
    faults[name] = fault
    for _ in range(2):
        report = cluster.expand()
        assert list_failures(report) == {name: "probe-failed"}
        assert is_cordoned(cluster, name)
    assert (SANDBOX_ERROR in read_deployment(report, name)["error"]["text"]) == (fault == "sandbox")
    assert not cluster.kube.pod_network.pods

    faults.clear()
    assert list_failures(cluster.expand()) == {}
    assert not is_cordoned(cluster, name)
    assert len(cluster.deployments_of(name)) == 1


@pytest.mark.parametrize(("function", "path"), [("expand", PODS_PATH), ("health", SERVICES_PATH)])
def test_failed_deletion_is_repeated(cluster: Cluster, function: str, path: str) -> None:
    if function == "health":
        cluster.expand()
    errors = [UnreachableError("etcdserver: leader changed", code="api-error", retry=True)] * 3

    def fail(request: str) -> None:
        if request == f"DELETE {path}" and errors:
            raise errors.pop()

    cluster.kube.fail = fail
    if function == "health":
        assert list_health_problems(cluster, "probe-inconclusive", probe=True) == []
    else:
        assert list_failures(cluster.expand()) == {}

    network = cluster.kube.pod_network
    assert (errors, network.pods, network.services) == ([], {}, {})


def check_inconclusive(cluster: Cluster, code: str = "probe-failed") -> None:
    report = cluster.expand()
    assert (list_failures(report), len(report["untested"])) == ({}, 1)
    assert cluster.expand()["unchanged"]
    assert list_failures(cluster.expand(probe=True)) == {"w-1": code}
    assert not is_cordoned(cluster)
    assert not cluster.kube.pod_network.services


@pytest.mark.parametrize(
    ("name", "fault"),
    [
        *(("boot", fault) for fault in ("forwarding", "sandbox", "runtime", "image")),
        *(("*", fault) for fault in ("dns", "forwarding", "sandbox", "kubelet")),
    ],
)
def test_fault_that_may_not_be_the_nodes_is_inconclusive(
    cluster: Cluster, faults: dict[str, str], name: str, fault: str
) -> None:
    faults[name] = fault
    check_inconclusive(cluster)


def test_failure_quotes_the_nodes_own_pod_first(cluster: Cluster, faults: dict[str, str]) -> None:
    cluster.add("w-1")
    cluster.declare("w-2")
    faults.update({"boot": "full", "w-2": "sandbox"})
    assert SANDBOX_ERROR in read_deployment(cluster.expand(), "w-2")["error"]["problems"][0]


def test_node_fails_even_if_no_event_gives_a_reason(
    cluster: Cluster, faults: dict[str, str]
) -> None:
    faults["w-1"] = "sandbox"
    forbid(cluster, f"GET {EVENTS_PATH}")
    assert list_failures(cluster.expand()) == {"w-1": "probe-failed"}


@pytest.mark.parametrize("denied", [f"POST {PODS_PATH}", f"POST {SERVICES_PATH}"])
def test_denied_request_is_inconclusive(
    cluster: Cluster, faults: dict[str, str], denied: str
) -> None:
    faults["w-1"] = "sandbox"
    forbid(cluster, denied)
    check_inconclusive(cluster)


def test_new_namespace_gets_no_pod_before_its_service_account(cluster: Cluster) -> None:
    get, pods = cluster.kube.get, cluster.kube.pod_network.created_pods
    pod_counts: list[int] = []

    def delay_account(path: str) -> Any:
        if path == ACCOUNT_PATH and len(pod_counts) < 3:
            return pod_counts.append(len(pods))
        return get(path)

    with mock.patch.object(cluster.kube, "get", delay_account):
        assert cluster.expand()["untested"] == []
    assert pod_counts == [0, 0, 0]


def test_missing_service_account_postpones_the_test(
    cluster: Cluster, faults: dict[str, str]
) -> None:
    def reject(request: str) -> None:
        if request == f"POST {PODS_PATH}" and is_cordoned(cluster):
            raise UnreachableError('serviceaccount "default" not found', retry=False)

    faults["w-1"] = "sandbox"
    cluster.kube.fail = reject
    assert (list_failures(cluster.expand()), is_cordoned(cluster)) == (
        {"w-1": "probe-failed"},
        True,
    )


def test_node_without_a_peer_is_untested(cluster: Cluster) -> None:
    cluster.node("boot")["spec"] = {"unschedulable": True}
    check_inconclusive(cluster, "probe-no-client-node")


def test_peer_that_recovers_during_the_run_keeps_a_broken_node_out_of_service(
    cluster: Cluster, faults: dict[str, str]
) -> None:
    cluster.declare("w-2")
    faults["w-2"] = "sandbox"
    cluster.node("boot")["spec"] = {"unschedulable": True}
    cluster.when(lambda: cluster.deployments_of("w-2"), cluster.node("boot")["spec"].clear)

    report = cluster.expand(max_parallel=1)

    assert list_failures(report) == {"w-2": "probe-failed"}
    assert "uncordon" not in [step["name"] for step in read_deployment(report, "w-2")["steps"]]


def test_second_peer_replaces_a_broken_one(cluster: Cluster, faults: dict[str, str]) -> None:
    cluster.add("w-1")
    cluster.declare("w-2")
    faults["boot"] = "forwarding"
    report = cluster.expand("w-2", probe=True)
    assert list_failures(report) == {}
    [gap] = report["untested_details"]
    assert (gap["code"], gap["node"]) == ("pod-peer-unreachable", "boot")


def test_second_peer_does_not_excuse_a_broken_pair(cluster: Cluster) -> None:
    cluster.add("w-1")
    cluster.declare("w-2")
    cluster.kube.pod_network.broken_pairs.append({"boot", "w-2"})
    assert list_failures(cluster.expand()) == {"w-2": "probe-failed"}


def test_default_deny_policy_is_suggested(cluster: Cluster, faults: dict[str, str]) -> None:
    faults["*"] = "policy"
    [untested] = cluster.expand()["untested"]
    for text in (untested, cluster.call("health", probe=True)["error"]["text"]):
        assert all(word in text for word in ("policy", "metalk8s-expand-probe", "8080"))
        assert "boot and boot" not in text


@pytest.mark.parametrize("is_broken", [False, True])
def test_node_is_tested_again_once_dns_runs(
    cluster: Cluster, faults: dict[str, str], is_broken: bool
) -> None:
    faults.update({"boot": "dns", "w-1": "dns"})

    def start_dns(request: str) -> None:
        if cluster.kube.pod_network.created_pods and request.endswith("deployments/coredns"):
            faults.clear()
            faults.update({"w-1": "dns"} if is_broken else {})

    cluster.kube.fail = start_dns
    report = cluster.expand()
    assert list_failures(report) == ({"w-1": "probe-failed"} if is_broken else {})
    assert (report["untested"], is_cordoned(cluster)) == ([], is_broken)


@pytest.mark.parametrize("redeploy", [False, True])
def test_inconclusive_test_does_not_release_a_failed_node(
    cluster: Cluster, faults: dict[str, str], redeploy: bool
) -> None:
    faults["w-1"] = "forwarding"
    cluster.expand()
    faults["boot"] = "full"
    assert list_failures(cluster.expand("w-1", redeploy=redeploy)) == {"w-1": "probe-failed"}
    assert is_cordoned(cluster)


@pytest.mark.parametrize("dns_starts", [False, True])
def test_repaired_infra_node_may_start_dns(
    cluster: Cluster, faults: dict[str, str], dns_starts: bool
) -> None:
    cluster.declare("infra-1")
    faults.update({"*": "dns", "infra-1": "sandbox"})
    assert list_failures(cluster.expand("infra-1"))
    del faults["infra-1"]

    def start_dns(request: str) -> None:
        if dns_starts and not is_cordoned(cluster, "infra-1"):
            faults.clear()

    cluster.kube.fail = start_dns
    failures = list_failures(cluster.expand("infra-1"))
    assert failures == ({} if dns_starts else {"infra-1": "probe-failed"})
    assert is_cordoned(cluster, "infra-1") != dns_starts


@pytest.mark.parametrize(("probe", "tested"), [(None, 3), (True, 5)])
def test_cluster_wide_obstacle_ends_optional_tests(
    cluster: Cluster,
    faults: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    probe: bool | None,
    tested: int,
) -> None:
    monkeypatch.setattr("metalk8s_expand.operations.pod_test.runner.MAX_CONCURRENT_TESTS", 1)
    cluster.declare("w-2", "w-3", "w-4", "w-5")
    faults["*"] = "dns"
    report = cluster.expand(probe=probe)
    assert bool(list_failures(report)) == bool(probe)
    assert "w-5" in str(report["untested"])
    assert len(cluster.kube.pod_network.created_pods) == 2 * (6 * tested + 2 * (5 - tested))


@pytest.mark.parametrize("name", ["w-1", "boot"])
def test_slow_start_needs_no_further_pods(
    cluster: Cluster, faults: dict[str, str], name: str
) -> None:
    faults[name] = "slow-pull"
    pods = cluster.kube.pod_network.created_pods
    created_at = 0.0

    def finish_pull(request: str) -> None:
        nonlocal created_at
        if not pods:
            created_at = cluster.clock.monotonic()
        elif cluster.clock.monotonic() > created_at + 100:
            faults.clear()

    cluster.kube.fail = finish_pull
    assert (list_failures(cluster.expand(probe=True)), len(pods)) == ({}, 2)


def test_probe_false_releases_a_failed_node(cluster: Cluster, faults: dict[str, str]) -> None:
    faults["w-1"] = "dns"
    assert list_failures(cluster.expand())
    report = cluster.expand(probe=False)
    assert (list_failures(report), len(report["untested"]), is_cordoned(cluster)) == ({}, 1, False)
    assert "probe=False" in report["command"]
    assert cluster.expand()["unchanged"]


def test_operators_cordon_is_kept(cluster: Cluster, faults: dict[str, str]) -> None:
    faults["w-1"] = "dns"
    cluster.expand()
    cluster.node("w-1")["metadata"]["managedFields"] = [
        {"manager": "kubectl-cordon", "fieldsV1": {"f:spec": {"f:unschedulable": {}}}}
    ]
    assert list_failures(cluster.expand()) == {"w-1": "probe-failed"}
    faults.clear()
    assert list_failures(cluster.expand()) == {}
    assert is_cordoned(cluster)


def test_existing_control_plane_node_is_tested_on_request(
    cluster: Cluster, faults: dict[str, str]
) -> None:
    cluster.add("cp-1", "w-1")
    faults["cp-1"] = "forwarding"
    assert list_health_problems(cluster, "probe-failed") == []
    assert list_health_problems(cluster, "probe-failed", probe=True) == ["cp-1"]
    assert list_failures(cluster.expand(probe=True)) == {"cp-1": "probe-failed"}
    assert not is_cordoned(cluster, "cp-1")


def test_node_without_a_subnet_fails_even_without_the_pod_test(cluster: Cluster) -> None:
    cluster.node("boot").setdefault("spec", {})["podCIDR"] = "10.233.0.0/24"
    metadata = {"name": "flannel", "namespace": "kube-system", "labels": {"k8s-app": "flannel"}}
    cluster.kube.put_pod({"metadata": metadata, "status": READY}, "boot")
    assert list_failures(cluster.expand(probe=False)) == {"w-1": "pod-cidr-missing"}
    assert is_cordoned(cluster)
    assert list_health_problems(cluster, "pod-cidr-missing") == ["w-1"]

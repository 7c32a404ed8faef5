"""Health of a node: an absent or unknown value is a problem."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.etcd.members import Member
from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.cluster.nodes.health import find_member_problems
from metalk8s_expand.cluster.nodes.roles import PROFILES
from metalk8s_expand.cluster.nodes.spec import NodeSpec, SshSpec


def node(profile: str = "control-plane") -> NodeSpec:
    chosen = PROFILES[profile]
    return NodeSpec(
        "n-1", "1", chosen.roles, chosen.taints, ssh=SshSpec("192.0.2.1"), address="192.0.2.1"
    )


def with_ready(body: dict[str, Any], status: str | None = "True") -> dict[str, Any]:
    ready = {"type": "Ready", "status": status, "reason": "R", "message": "M"}
    return {
        **body,
        "status": {"conditions": [{"type": "Other", "status": "False"}, ready] if status else []},
    }


def pod(name: str, status: str | None = "True", namespace: str = "kube-system") -> dict[str, Any]:
    return with_ready({"metadata": {"name": name, "namespace": namespace}}, status)


def member(**changes: Any) -> Member:
    return Member(
        **{
            "id": 1,
            "name": "n-1",
            "peer_urls": ("https://192.0.2.1:2380",),
            "healthy": True,
            "cluster_id": 7,
            "raft_index": 9,
            "applied_index": 9,
            **changes,
        }
    )


def test_healthy_node_has_no_problems() -> None:
    assert health.find_node_problems(node(), with_ready(manifest.build_manifest(node()))) == []


@pytest.mark.parametrize(
    ("status", "words"),
    [("False", "False, R: M"), ("Unknown", "Unknown, R: M"), (None, "never reported")],
)
def test_unready_node_is_reported_with_reason(status: str | None, words: str) -> None:
    [problem] = health.find_node_problems(
        node(), with_ready(manifest.build_manifest(node()), status)
    )
    assert words in str(problem)


def test_missing_labels_and_taints_are_problems_annotations_are_not() -> None:
    observed = with_ready(manifest.build_manifest(node()))
    observed["metadata"]["annotations"] = {}
    assert health.find_node_problems(node(), observed) == []
    del observed["metadata"]["labels"]["node-role.kubernetes.io/etcd"]
    observed["spec"]["taints"].pop()
    assert len(health.find_node_problems(node(), observed)) == 2


def test_absent_node_is_a_problem() -> None:
    assert [problem.code for problem in health.find_node_problems(node(), None)] == [
        "node-not-registered"
    ]
    assert health.find_ready_problems({"status": None, "metadata": None})


@pytest.mark.parametrize(("spec", "count"), [({"unschedulable": True}, 1), ({}, 0), (None, 0)])
def test_cordoned_node_is_a_problem(spec: Any, count: int) -> None:
    assert len(health.find_cordon_problems({"metadata": {"name": "n"}, "spec": spec})) == count


ALL = ["kube-apiserver-n-1", "kube-controller-manager-n-1", "kube-scheduler-n-1", "etcd-n-1"]


@pytest.mark.parametrize(
    ("profile", "pods", "count"),
    [
        ("worker", [], 0),
        ("control-plane", [pod(name) for name in ALL], 0),
        ("control-plane", [pod(name) for name in ALL[:3]], 1),
        ("control-plane", [*[pod(name) for name in ALL[:3]], pod("etcd-n-1", "False")], 1),
        (
            "control-plane",
            [*[pod(name) for name in ALL[:3]], pod("etcd-n-1", namespace="other")],
            1,
        ),
        ("control-plane", [*[pod(name) for name in ALL[:3]], pod("etcd-n-10")], 1),
        ("control-plane", [], 4),
    ],
)
def test_missing_or_unready_static_pods_are_problems(
    profile: str, pods: list[dict[str, Any]], count: int
) -> None:
    assert len(health.find_unready_static_pods(node(profile), pods)) == count


SLICE = {"metadata": {"name": "kubernetes"}, "endpoints": [
    {"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"], "conditions": {"ready": None}}, {"addresses": ["192.0.2.3"], "conditions": {"ready": False}},
]}  # fmt: skip


@pytest.mark.parametrize(
    ("slices", "missing"),
    [([SLICE], 1), ([SLICE, {"endpoints": [{"addresses": ["192.0.2.3"]}]}], 0), ([], 3)],
)
def test_addresses_missing_in_endpoints_are_problems(slices: Any, missing: int) -> None:
    addresses = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    assert sum(len(health.find_endpoint_problems(each, slices)) for each in addresses) == missing


@pytest.mark.parametrize(
    ("profile", "members", "count"),
    [
        ("worker", [], 0),
        ("control-plane", [member()], 0),
        ("control-plane", [], 1),
        ("control-plane", [member(name="other")], 0),
        ("control-plane", [member(peer_urls=("https://192.0.2.2:2380",))], 1),
        ("control-plane", [member(id=2, peer_urls=()), member(learner=True)], 1),
        ("control-plane", [member(healthy=None)], 1),
        ("control-plane", [member(), member(name="x", cluster_id=8)], 1),
        ("control-plane", [member(), member(name="x", raft_index=5000)], 1),
    ],
)
def test_unready_member_of_etcd_node_is_a_problem(
    profile: str, members: list[Member], count: int
) -> None:
    assert len(find_member_problems(node(profile), members)) == count


def beat(seconds: float, duration: float = 40.0) -> health.Heartbeat:
    return health.Heartbeat(f"at {seconds}", seconds, duration)


@pytest.mark.parametrize(
    ("age", "duration", "late"),
    [(0, 40, False), (10, 40, False), (15, 40, False), (16, 40, True), (16, 80, False)],
)
def test_kubelet_is_late_after_a_missed_renewal(age: float, duration: float, late: bool) -> None:
    beats = {"a": beat(1000), "b": beat(1000 - age, duration)}
    assert health.find_overdue(beats, ["a", "b"]) == ({"b"} if late else set())


def test_kubelet_without_lease_is_late() -> None:
    assert health.find_overdue({}, ["a"]) == {"a"}
    assert health.find_overdue({"a": beat(1)}, []) == set()


def test_every_changed_lease_is_a_renewal_whatever_its_time() -> None:
    """The clock of a node may be set back."""
    first = {"a": beat(10), "b": beat(10), "c": beat(10)}
    now = {"a": beat(5), "b": beat(10), "d": beat(1)}
    silent = health.find_silent_kubelets(first, now, ["a", "b", "c", "d", "e"])
    assert list(silent) == ["b", "c", "e"]
    assert silent["b"].text.startswith("Node b is not Ready")
    assert silent["b"].text.endswith("last at at 10")
    assert "no Lease" in silent["c"].text


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ({"terminated": {"reason": "StartError", "message": "m"}}, "does not start: StartError: m"),
        ({"terminated": {"exitCode": 1, "message": "secret"}}, "with code 1 (no reason given)"),
        ({"waiting": {"reason": "CrashLoopBackOff"}}, "and last exited with code 2 (Error)"),
        ({"waiting": {"reason": "PostStartHookError", "message": "secret"}}, "hook has failed"),
        ({"waiting": {"reason": "ErrImagePull", "message": "m"}}, "ErrImagePull: m"),
        ({"waiting": {"reason": "PodInitializing"}}, "has not started: PodInitializing"),
        ({"running": {}}, "is running, but is not ready"),
        ({}, "False, R: M"),
    ],
)
def test_unready_pod_is_explained_by_its_container(state: dict[str, Any], reason: str) -> None:
    unready = pod("p", "False")
    last = {"terminated": {"exitCode": 2, "reason": "Error"}}
    unready["status"]["containerStatuses"] = [{"name": "c", "state": state, "lastState": last}]
    [problem] = health.find_pod_problems("Pod p", unready)
    assert problem.text.endswith(reason)

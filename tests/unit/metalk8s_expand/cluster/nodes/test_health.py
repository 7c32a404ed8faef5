"""Health of a node: an absent or unknown value is a problem."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.nodes import health, manifest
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


SLICE = {"metadata": {"name": "kubernetes"}, "endpoints": [
    {"addresses": ["192.0.2.1"]}, {"addresses": ["192.0.2.2"], "conditions": {"ready": None}}, {"addresses": ["192.0.2.3"], "conditions": {"ready": False}},
]}  # fmt: skip


def test_endpoint_is_ready_unless_it_says_otherwise() -> None:
    assert list(health.list_ready_addresses({"items": [SLICE]})) == ["192.0.2.1", "192.0.2.2"]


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

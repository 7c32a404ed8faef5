"""A drain evicts the right Pods, and some of them only with the operator's consent."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.cluster.nodes import drain_rules
from metalk8s_expand.cluster.nodes.drain_rules import (
    AllowedLosses,
    find_obstacles,
    format_pod_name,
    get_pod_identity,
    select_pods_to_evict,
)
from metalk8s_expand.cluster.nodes.termination import is_terminating
from tests.fakes.pods import CLAIM, EMPTY, pod

EPHEMERAL = {"name": "tmp", "ephemeral": {"volumeClaimTemplate": {}}}
HOST_PATH = {"name": "host", "hostPath": {"path": "/var/log"}}


@pytest.mark.parametrize(
    ("candidate", "expected_message"),
    [
        (pod(), ""),
        (pod("p", ""), "delete_bare_pods"),
        (pod("p", "ReplicaSet", EMPTY), "scratch: delete_emptydir_data"),
        (pod("p", "ReplicaSet", CLAIM), "data on a disk of this node: delete_local_volumes"),
        (pod("p", "ReplicaSet", EPHEMERAL), "p-tmp on a disk"),
        (pod("p", "ReplicaSet", HOST_PATH), ""),
        (pod("p", "DaemonSet", EMPTY, CLAIM), ""),
        (pod("p", "", EMPTY, metadata={"annotations": {drain_rules.MIRROR_ANNOTATION: "x"}}), ""),
        (pod("p", "", EMPTY, phase="Succeeded"), ""),
        (pod("p", "", EMPTY, phase="Failed"), ""),
    ],
)
def test_obstacle_names_pod_and_option_that_allows_it(
    candidate: dict[str, Any], expected_message: str
) -> None:
    problems = find_obstacles([candidate], AllowedLosses(), {("ns", "data"), ("ns", "p-tmp")})
    assert len(problems) == bool(expected_message)
    assert all(expected_message in str(problem) and "ns/p" in str(problem) for problem in problems)
    assert (
        find_obstacles(
            [candidate], AllowedLosses(True, True, True), {("ns", "data"), ("ns", "p-tmp")}
        )
        == []
    )


def test_claim_on_other_node_is_no_obstacle() -> None:
    assert (
        find_obstacles([pod("p", "ReplicaSet", CLAIM)], AllowedLosses(), {("other", "data")}) == []
    )


def test_obstacles_of_all_pods_are_returned_together() -> None:
    assert len(find_obstacles([pod("a", ""), pod("b", "", EMPTY)], AllowedLosses())) == 3


def test_drain_leaves_out_static_and_daemonset_pods() -> None:
    mirror = pod("mirror", "Node", metadata={"annotations": {drain_rules.MIRROR_ANNOTATION: "x"}})
    pods = [pod("a"), pod("ds", "DaemonSet"), mirror, pod("done", "DaemonSet", phase="Failed")]
    assert [format_pod_name(selected) for selected in select_pods_to_evict(pods)] == [
        "ns/a",
        "ns/done",
    ]


def test_pod_with_deletion_timestamp_is_terminating() -> None:
    assert is_terminating(pod(metadata={"deletionTimestamp": "2026-01-01T00:00:00Z"}))
    assert not is_terminating(pod())
    assert get_pod_identity(pod()) == "uid-p"

"""The state of the cluster that a report records."""

from __future__ import annotations

from metalk8s_expand.runs.reports.storage import read_cluster_state
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import dead_etcd
from tests.fakes.kube import DOWN, FakeKube
from tests.fakes.runner import node


def test_state_is_read_from_the_api_and_etcd() -> None:
    state = read_cluster_state(FakeCluster({}, FakeKube(node("w-1"))))
    assert state is not None
    assert [entry["name"] for entry in state["nodes"]] == ["w-1"]
    assert [entry["name"] for entry in state["etcd"]] == ["boot"]


def test_state_without_etcd_or_api_does_not_fail_the_run() -> None:
    state = read_cluster_state(FakeCluster({}, FakeKube(node("w-1")), etcd=dead_etcd()))
    assert state is not None
    assert state["etcd"] is None
    kube = FakeKube(node("w-1"))

    def down(request: str) -> None:
        raise DOWN

    kube.fail = down
    assert read_cluster_state(FakeCluster({}, kube)) is None

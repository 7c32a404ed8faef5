"""Test that ``remove_node`` deletes the request that would add the node again."""

import pytest

from metalk8s_expand.operations.queue.store import read_requests, store_request
from tests.results import step_names


@pytest.mark.parametrize("state", ["deployed", "absent", "reset fails"])
def test_only_the_request_of_the_node_is_deleted(cluster, state):
    if state == "absent":
        cluster.remove("w-1")
    elif state == "reset fails":
        cluster.machine("w-1").failed = ["busy"]
    for name in ("w-1", "cp-1"):
        store_request(cluster.kube, name, clock=cluster.clock)

    assert cluster.remove("w-1", dry_run=True)["steps"][1]["name"] == "dequeue"
    assert "w-1" in read_requests(cluster.kube)

    assert step_names(cluster.remove("w-1"))[:2] == ["guard", "dequeue"]
    assert list(read_requests(cluster.kube)) == ["cp-1"]


def test_refused_removal_keeps_the_request(cluster):
    store_request(cluster.kube, "w-1", clock=cluster.clock)

    assert cluster.remove("w-1", force=True)["retcode"] == 5
    assert list(read_requests(cluster.kube)) == ["w-1"]

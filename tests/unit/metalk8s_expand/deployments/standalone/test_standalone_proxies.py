"""Test updating standalone API proxies in batches, and labeling those that stay stale."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import mock
import pytest

from metalk8s_expand.cluster import context
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL, VERSION_LABEL
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import detection
from metalk8s_expand.deployments.cluster_wide import proxy_update, stale_proxies
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.deployments.standalone.proxies import ProxyUpdate
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import saltenv
from tests.fakes.cluster import FakeCluster
from tests.fakes.kube import FakeKube
from tests.fakes.minions import FakeMinions
from tests.fakes.nodes import READY

OURS, THEIRS = "metalk8s-2.0", "metalk8s-134.0"
NEW = NodeSpec("new", "2.0", ("master",), (), address="192.0.2.9")
KUBELET = {"nodeInfo": {"kubeletVersion": "v1.34.1"}}
WORKED = {"state": {"result": True}}
NO_ANSWER = "Minion did not return. [No response]"


def node(name: str, version: str = "2.0", behind: bool = False, ready: bool = True) -> Any:
    labels = {VERSION_LABEL: version, **({STALE_PROXY_LABEL: "true"} if behind else {})}
    return {
        "metadata": {"name": name, "labels": labels},
        "status": {**READY, **KUBELET} if ready else {},
    }


@pytest.fixture
def minions() -> Iterator[FakeMinions]:
    """The minions of the master; its file server has this project's tree and MetalK8s's."""
    fake = FakeMinions(every=lambda name: WORKED)

    trees = (
        (THEIRS, saltenv.DEPLOY_NODE_SLS), (OURS, saltenv.DEPLOY_NODE_SLS), (OURS, detection.RENEWAL)
    )  # fmt: skip
    files = mock.Mock(**{"has_sls.side_effect": lambda sls, env: (env, sls) in trees})
    files.saltenvs.return_value = [THEIRS, OURS]
    with (
        mock.patch.object(ClusterContext, "minions", return_value=fake),
        mock.patch.object(context, "FileServer", return_value=files),
    ):
        yield fake


def marked(kube: FakeKube) -> list[str]:
    return sorted(
        name
        for name, item in kube.nodes_by_name.items()
        if STALE_PROXY_LABEL in item["metadata"]["labels"]
    )


def test_ready_nodes_are_updated_in_batches_and_others_are_marked(minions: FakeMinions) -> None:
    kube = FakeKube(node("a"), node("b"), node("c", ready=False), node("d"))
    minions.answers = {"b": NO_ANSWER, "d": {"state": {"result": False}}}
    result = proxies.update(ClusterContext({}, kube), list(kube.nodes()))
    assert result == ProxyUpdate(("a",), ("b", "c", "d"))
    [(first, _, _), (names, function, arguments)] = minions.asked
    assert (first, names, function) == (["a"], ["b", "d"], "state.sls")
    assert arguments[0] == detection.APISERVER_PROXY
    assert arguments[1]["saltenv"] == OURS
    assert marked(kube) == ["b", "c", "d"]
    assert result.job_returns == {"b": NO_ANSWER, "c": None, "d": {"state": {"result": False}}}


def test_failing_state_reaches_only_two_nodes(minions: FakeMinions) -> None:
    kube = FakeKube(*map(node, "abcd"))
    minions.every = lambda name: {"state": {"result": False}}
    proxies.update(ClusterContext({}, kube), list(kube.nodes()))
    assert ([names for names, *_ in minions.asked], marked(kube)) == ([["a"], ["b"]], list("abcd"))


def tell_of_new(kube: FakeKube) -> ProxyUpdate:
    return proxies.add_api_server_to_proxies(ClusterContext({}, kube), NEW)


def test_new_node_and_hosts_without_kubelet_are_not_updated(minions: FakeMinions) -> None:
    kube = FakeKube(node("a"), node("new"), node("registered", ready=False))
    assert tell_of_new(kube) == ProxyUpdate(("a",))
    assert [names for names, *_ in minions.asked] == [["a"], ["a"]]
    assert marked(kube) == []


@pytest.mark.parametrize(
    ("answer", "is_updated"),
    [
        ({"new": "192.0.2.9:6443", "a": "192.0.2.1:6443"}, False),
        ({"new": "192.0.2.8:6443"}, True),
        ({}, True),
        ("'metalk8s_expand_host.apiserver_proxy' is not available.", True),
    ],
)
def test_proxy_that_lists_the_server_is_left_alone(
    answer: Any, is_updated: bool, minions: FakeMinions
) -> None:
    minions.answers = {"a": answer}
    tell_of_new(FakeKube(node("a")))
    assert [function for _, function, _ in minions.asked] == [
        proxies.LIST_SERVERS_FUNCTION,
        *(["state.sls"] if is_updated else []),
    ]


def test_unresponsive_minion_is_queried_once_and_marked(minions: FakeMinions) -> None:
    minions.every = None
    minions.answers = {"a": WORKED}
    kube = FakeKube(node("a"), node("b"))
    assert tell_of_new(kube) == ProxyUpdate(("a",), ("b",))
    assert [names for names, *_ in minions.asked] == [["a", "b"], ["a"]]
    assert marked(kube) == ["b"]


def test_marked_node_is_updated_even_if_its_file_lists_the_server(minions: FakeMinions) -> None:
    minions.answers = {"a": WORKED}
    kube = FakeKube(node("a", behind=True))
    assert tell_of_new(kube) == ProxyUpdate(("a",))
    assert [(names, function) for names, function, _ in minions.asked] == [(["a"], "state.sls")]
    assert marked(kube) == []


def test_proxies_of_metalk8s_are_left_out(minions: FakeMinions) -> None:
    kube = FakeKube(node("a", "134.0", behind=True), node("b", behind=True))
    assert proxy_update.find_pending(FakeCluster({}, kube, salt=minions)) == ["b"]


def test_only_marked_nodes_that_respond_are_pending(minions: FakeMinions) -> None:
    kube = FakeKube(node("a"), node("b", behind=True), node("c", behind=True))
    responding = FakeMinions({"a": True, "b": True})
    assert proxy_update.find_pending(FakeCluster({}, kube, salt=responding)) == ["b"]


def test_plan_without_marked_nodes_queries_no_minion(minions: FakeMinions) -> None:
    kube = FakeKube(node("a"), node("b"))
    assert proxy_update.find_pending(FakeCluster({}, kube, salt=minions)) == []
    assert (minions.asked, kube.writes) == ([], [])


def test_mark_is_repeatable_and_ignores_what_is_no_node() -> None:
    kube = FakeKube(node("a"))
    for _ in range(2):
        stale_proxies.mark_stale(kube, ["a", "gone", "../b", "x\x1b[2J"])
    assert marked(kube) == ["a"]


def test_marking_fails_if_the_api_is_unreachable() -> None:
    kube = FakeKube(node("a"))

    def fail(request: str) -> None:
        raise UnreachableError("down")

    kube.fail = fail
    with pytest.raises(UnreachableError):
        stale_proxies.mark_stale(kube, ["a"])

"""Test the states that run on the master: with test=True they change nothing and report the pending changes."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.cluster import context
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.hosts import minion_key
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION
from metalk8s_expand.deployments.standalone import proxies
from metalk8s_expand.deployments.standalone.proxies import ProxyUpdate
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt.keys import Keys
from tests import extension
from tests.fakes.kube import FakeKube
from tests.fakes.reports import PLAN, REPORT, planned


def load(name: str, test: bool, **salt: Any) -> Any:
    module = extension.load("states", name)
    assert module.__virtual__() == name
    module.__opts__, module.__salt__ = {"test": test}, salt
    return module


class Runner:
    """``call_runner``; it returns a report, or the plan of a dry run."""

    def __init__(self, **workers: str) -> None:
        self.called: list[Any] = []
        self.workers = [planned(name.replace("_", "-"), step) for name, step in workers.items()]

    def __call__(self, opts: Any, name: str, kwarg: dict[str, Any]) -> dict[str, Any]:
        self.called.append((name, kwarg))
        is_preview = kwarg["dry_run"] or kwarg.get("test")
        return {**PLAN, "workers": self.workers} if is_preview else REPORT


@pytest.mark.parametrize(
    ("test", "dry_run", "asked"),
    [(False, False, False), (True, False, True), (False, True, True), (False, "no", "no")],
)
def test_expanded(test: bool, dry_run: Any, asked: Any) -> None:
    runner = Runner(w_1="register")
    states = load("metalk8s_expand", test)
    states.call_runner = runner
    result = states.expanded(
        "any", dry_run=dry_run, nodes="w-*", max_parallel=3, __env__="base", wrong=1
    )
    assert runner.called == [
        (
            "metalk8s_expand.expand",
            {"nodes": "w-*", "max_parallel": 3, "wrong": 1, "dry_run": dry_run}
            | ({"test": True} if test else {}),
        )
    ]
    assert result["result"] is (None if asked else True)
    assert result["changes"] == ({"w-1": ["register"]} if asked else {})


def test_preview_of_a_run_that_rejects_one_node_fails_with_its_changes() -> None:
    states = load("metalk8s_expand", True)
    workers = [planned("w-1", "register"), planned("w-2", refused="r")]
    states.call_runner = lambda *_: {**PLAN, "workers": workers, "retcode": 5}
    result = states.expanded("any", nodes="w-*")
    assert (result["result"], result["changes"]) == (False, {"w-1": ["register"]})


def test_added() -> None:
    runner = Runner()
    states = load("metalk8s_expand", True)
    states.call_runner = runner
    result = states.added("w-9", profile="worker", address="192.0.2.9")
    assert runner.called == [
        (
            "metalk8s_expand.add_node",
            {
                "node": "w-9",
                "profile": "worker",
                "address": "192.0.2.9",
                "dry_run": False,
                "test": True,
            },
        )
    ]
    assert (result["name"], result["result"], result["changes"]) == ("w-9", True, {})


@pytest.mark.parametrize("answer", [None, "Exception occurred in runner metalk8s_expand.expand"])
def test_runner_without_result_fails(answer: Any) -> None:
    states = load("metalk8s_expand", False)
    states.call_runner = lambda *_: answer
    assert states.expanded("any", nodes="w-1")["result"] is False


@pytest.mark.parametrize(
    ("told", "changes"),
    [
        (ProxyUpdate(), {}),
        (ProxyUpdate(("a",)), {"updated": ["a"]}),
        (
            ProxyUpdate(("a",), ("b",), {"b": None}),
            {"updated": ["a"], "ret": {"b": None}},
        ),
        (UnreachableError("no master"), {"ret": {"*": "no master"}}),
    ],
)
def test_stale_proxies_do_not_fail_the_state(told: Any, changes: dict[str, Any]) -> None:
    cluster = mock.Mock(**{"node.side_effect": lambda name: name})
    with (
        mock.patch.object(proxies, "add_api_server_to_proxies", side_effect=[told]) as tell,
        mock.patch.object(context.ClusterContext, "from_opts", return_value=cluster),
    ):
        result = load("metalk8s_expand_node", False).known_to_proxies("cp-1")
        assert (result["result"], result["changes"]) == (True, changes)
        tested = load("metalk8s_expand_node", True).known_to_proxies("cp-1")
        assert (tested["result"], tested["changes"]) == (True, {})
        tell.assert_called_once_with(cluster, "cp-1")


def cordoned(*keys: str) -> dict[str, Any]:
    marks = dict.fromkeys(keys, "true")
    return {
        "metadata": {"name": "w-1", "uid": "u", "annotations": marks, "labels": {}},
        "spec": {"unschedulable": True},
    }


@pytest.mark.parametrize(
    ("found", "test", "result", "writes"),
    [
        (cordoned(CORDON_ANNOTATION), True, None, 0),
        (cordoned(CORDON_ANNOTATION), False, True, 1),
        (cordoned(), True, True, 0),
        (None, True, True, 0),
    ],
)
def test_uncordoned(found: Any, test: bool, result: Any, writes: int) -> None:
    kube = FakeKube(found)
    with mock.patch.object(
        context.ClusterContext, "from_opts", lambda opts: context.ClusterContext(opts, kube)
    ):
        outcome = load("metalk8s_expand_node", test).uncordoned("w-1")
        assert (outcome["result"], len(kube.writes)) == (result, writes)
        assert bool(outcome["changes"]) is (result is None or bool(writes))


@pytest.mark.parametrize("function", ["verified", "well"])
def test_verification_with_test_changes_nothing(function: str) -> None:
    with (
        mock.patch.object(
            context.ClusterContext, "from_opts", lambda opts: pytest.fail("nothing is asked")
        ),
        mock.patch.object(
            verification, "wait_until_healthy", lambda *_: pytest.fail("nothing is waited for")
        ),
    ):
        assert getattr(load("metalk8s_expand_node", True), function)("w-1")["result"] is True


@pytest.mark.parametrize(
    ("place", "result"), [("minions", True), ("minions_pre", None), (None, None)]
)
def test_accepted(place: str | None, result: bool | None) -> None:
    with (
        mock.patch.object(Keys, "__init__", return_value=None),
        mock.patch.object(Keys, "public_key", lambda self, name: place and (place, "key")),
        mock.patch.object(minion_key, "accept", lambda *_: pytest.fail("nothing is accepted")),
    ):
        actual = load("metalk8s_expand_key", True).accepted("w-1")
        assert (actual["result"], bool(actual["changes"])) == (result, result is None)

"""How ``status``, ``health`` and ``plan`` see prepared hosts."""

from __future__ import annotations

import pytest

from metalk8s_expand.platform.salt import cache
from tests.fakes.prepared import record_preparation
from tests.fakes.runner import PILLAR, node
from tests.fakes.runner_scenarios import everyone, with_one_more


@pytest.fixture
def runner(make_runner):
    runner = make_runner(node("i-1"))
    record_preparation(runner.cluster, PILLAR, "w-1")
    return runner


def list_prepared(runner):
    nodes = runner.status(certificates=False)["nodes"]
    return [name for name in nodes if nodes[name]["prepared"]]


def test_status_needs_no_minion(runner):
    runner.cluster.keys().add("w-2", "the key of a former node")
    result = runner.status(certificates=False)
    host = {"version": "2.0", "roles": ["node"], "address": "192.0.2.3"}
    assert result["prepared_hosts"] == {"w-1": {**host, "complete": True, "outdated": None}}
    assert result["nodes"]["w-1"]["state"] == "not registered"
    assert list_prepared(runner) == ["w-1"]
    assert runner.minions.asked == []


@pytest.mark.parametrize(
    "earlier", [{"version": "1.0"}, {"address": "192.0.2.9"}, {"profile": "worker"}]
)
def test_other_declaration_is_not_prepared(make_runner, earlier):
    runner = make_runner()
    pillar = {**PILLAR, "nodes": {"i-1": {**PILLAR["nodes"]["i-1"], **earlier}}}
    record_preparation(runner.cluster, pillar, "i-1")
    result = runner.status()
    assert result["prepared_hosts"]["i-1"]["outdated"]
    assert not result["nodes"]["i-1"]["prepared"]


def test_deleted_key_ends_the_preparation(runner):
    runner.minions.without_key.add("w-1")
    assert list_prepared(runner) == []


def test_other_key_ends_the_preparation(runner):
    runner.cluster.keys().known["w-1"] = ("minions", "other")
    assert list_prepared(runner) == []


@pytest.mark.parametrize("content", ["", '{"key": "", "roles": 1}'])
def test_damaged_record_is_an_unfinished_preparation(runner, content):
    (cache.locate_directory(runner.opts) / "prepared-hosts" / "w-1.json").write_text(content)
    assert runner.status()["prepared_hosts"]["w-1"]["complete"] is False


def test_host_that_was_deployed_by_hand_is_never_prepared_again(runner):
    runner.cluster.kube.nodes_by_name["w-1"] = node("w-1")
    assert list_prepared(runner) == []
    record = cache.locate_directory(runner.opts) / "prepared-hosts" / "w-1.json"
    assert record.exists(), "only a run deletes it"
    runner.prepare("w-1")
    del runner.cluster.kube.nodes_by_name["w-1"]
    assert list_prepared(runner) == []


def test_table_has_unfinished_and_undeclared_hosts(make_runner):
    runner = make_runner(__cli="salt-run")
    record_preparation(runner.cluster, PILLAR, "w-1", key=None)
    record_preparation(runner.cluster, with_one_more(), "w-3")
    lines = runner.status()["text"].splitlines()
    assert [line.split()[0] for line in lines if "prepared" in line] == ["w-1", "w-3"]


def test_health_ignores_an_undeclared_host_that_is_off(make_runner):
    runner = make_runner(*everyone())
    record_preparation(runner.cluster, with_one_more(), "w-3")
    runner.minions.others.append("w-3")
    runner.minions.answers["w-3"] = False
    assert runner.health()["healthy"]


def test_plan_does_not_advise_adding_a_host_that_is_off(runner):
    runner.minions.others.append("w-1")
    runner.minions.answers["w-1"] = False
    warnings = runner.plan("w-2")["warning_details"]
    commands = [command for each in warnings for command in each["commands"] if "w-1" in command]
    assert commands == ["salt-run metalk8s_expand.remove_node w-1 force=True"]

"""A run recognizes what an operator has done to a minion or a member, and names the repair."""

import pytest

from tests.results import error_of
from tests.simulation.cluster import Cluster

pytestmark = pytest.mark.heavy

BLACKOUT = "ERROR executing 'test.ping': Minion in blackout mode. Set 'minion_blackout' to False"


@pytest.fixture
def site(tmp_path, child_processes, simulation):
    return Cluster(tmp_path)


def test_minion_in_blackout_does_not_count_as_down(site):
    site.add("w-1")
    site.declare("cp-1")
    site.minions.answers["w-1", "test.ping"] = BLACKOUT

    warnings = site.expand("cp-1", dry_run=True)["warning_details"]

    assert ("minion-blackout", "w-1") in [(each["code"], each["node"]) for each in warnings]
    assert "do not respond" not in str(warnings)


def test_minion_in_blackout_is_not_restarted(site):
    site.add("w-1")
    site.minions.answers["w-1", "test.ping"] = BLACKOUT

    [node] = site.expand("w-1")["nodes"]

    assert site.changes == []
    assert [each["code"] for each in node["error"]["problem_details"]] == ["minion-blackout"]
    assert "salt --list w-1 saltutil.refresh_pillar" in node["error"]["commands"]


def test_ca_minion_in_blackout_is_not_told_to_start(site):
    site.declare("w-1")
    site.minions.answers["boot", "test.ping"] = BLACKOUT

    error = error_of(site.expand())

    assert error["code"] == "ca-minion-unreachable"
    assert error["commands"] == ["salt --list boot saltutil.refresh_pillar"]


def test_removed_member_is_not_waited_for(site):
    site.add("cp-1")
    site.add("cp-2")
    del site.etcd.listed[site.member("cp-1").id]
    start = site.clock.time

    [node] = site.expand("cp-1")["nodes"]

    assert site.clock.time - start < 30
    assert node["error"]["code"] == "node-unhealthy"
    assert node["error"]["commands"][0] == (
        "salt-run metalk8s_expand.remove_node cp-1 && salt-run metalk8s_expand.expand cp-1"
    )
    assert site.remove("cp-1")["retcode"] == site.expand("cp-1")["retcode"] == 0

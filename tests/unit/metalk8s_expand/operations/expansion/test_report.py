"""What the report of an expansion says about steps, cluster-wide phases and follow-up work."""

from __future__ import annotations

import json

import mock
import pytest

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.deployments.cluster_wide import proxy_update
from metalk8s_expand.deployments.metalk8s import dependents
from metalk8s_expand.operations.expansion.planning import planner
from metalk8s_expand.operations.preflight import hosts
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.platform.kubernetes.client import store_config_map
from metalk8s_expand.runs.journal import record
from metalk8s_expand.runs.reports.render import render_report
from tests.results import read_deployment
from tests.simulation.cluster import STANDALONE, VERSION, Cluster

pytestmark = pytest.mark.heavy


@pytest.fixture
def slow_down(metalk8s):
    """Return a function that makes another function take some seconds on the fake clock."""

    def patch(module, name, seconds):
        original = getattr(module, name)

        def call(*arguments):
            metalk8s.wait(seconds)
            return original(*arguments)

        return mock.patch.object(module, name, call)

    return patch


def list_follow_up(report):
    return {task["code"]: task["nodes"] for task in report["follow_up"]}


def test_step_counts_equal_those_of_the_plan(metalk8s):
    metalk8s.declare("cp-1", "w-1")
    plan = metalk8s.plan()

    text = " ".join(render_text(render_report(metalk8s.expand())).split())

    for name in ("cp-1", "w-1"):
        count = len(read_deployment(plan, name)["steps"])
        assert f"{name} ok {count} of {count} " in text


def test_time_of_the_host_checks_excludes_planning(metalk8s, slow_down):
    metalk8s.declare("w-1")

    with slow_down(planner, "build_plan", 7), slow_down(hosts, "collect_cluster_facts", 2):
        report = metalk8s.expand()

    checks = read_deployment(report, "w-1")["steps"][0]
    assert (checks["started"] - report["started"], checks["elapsed"]) == pytest.approx((7, 2))
    assert report["phases"][0] == {
        "name": "planning",
        "started": pytest.approx(report["started"]),
        "elapsed": 7,
    }


def test_phases_are_recorded_in_order(metalk8s, slow_down):
    metalk8s.declare("cp-1", "infra-1")

    with (
        slow_down(etcd_snapshot, "take_etcd_snapshot", 5),
        slow_down(proxy_update, "update_proxies", 9),
    ):
        report = metalk8s.expand()

    seconds = {phase["name"]: phase["elapsed"] for phase in report["phases"]}
    assert list(seconds) == ["planning", "snapshot", "coredns", "proxies", "final_checks"]
    assert (seconds["snapshot"], seconds["proxies"]) == (5, 9)


def test_proxies_phase_lasts_until_a_restarted_proxy_is_back(metalk8s):
    metalk8s.minions.can_reload_proxy = lambda name: False
    metalk8s.declare("cp-1")

    def cut_off(name):
        back_at = metalk8s.clock.now() + 30
        metalk8s.on_tick = lambda: metalk8s.controllers.set_ready(
            name, metalk8s.clock.now() >= back_at
        )

    metalk8s.minions.on_proxy_restart = cut_off
    report = metalk8s.expand()

    seconds = {phase["name"]: phase["elapsed"] for phase in report["phases"]}
    assert report["retcode"] == 0
    assert 30 <= seconds["proxies"] < 35


def test_canary_check_is_a_phase_before_and_after_the_first_node(metalk8s):
    metalk8s.monitor_pod_network()
    metalk8s.declare("w-1", "w-2")

    assert [phase["name"] for phase in metalk8s.expand()["phases"]].count("canary") == 2


def test_announcements_stay_in_the_json_and_are_not_rendered(metalk8s):
    metalk8s.minions.can_reload_proxy = lambda name: False
    metalk8s.declare("cp-1")

    report = metalk8s.expand()

    text = render_text(render_report(report), 1000)
    notes = {note["code"]: note["message"] for note in report["note_details"]}
    assert notes["api-proxies-restart"] not in text
    assert notes["etcd-even-members"] in text


class TestFollowUp:
    def test_new_masters_need_a_backup_and_infra_nodes_volumes(self, metalk8s):
        metalk8s.declare("cp-1", "cp-2", "infra-1", "w-1")

        report = metalk8s.expand()

        assert list_follow_up(report) == {
            "bootstrap-backup": ["cp-1", "cp-2"],
            "monitoring-volumes": ["infra-1"],
        }
        text = render_text(render_report(report))
        assert f"/srv/scality/metalk8s-{VERSION}/backup.sh" in text
        assert f"/srv/scality/metalk8s-{VERSION}/examples/loki-sparse.yaml" in text

    def test_nodes_of_earlier_runs_need_none(self, metalk8s):
        metalk8s.add("cp-1", "infra-1")
        metalk8s.declare("w-1")

        assert metalk8s.expand()["follow_up"] == []
        redeployed = metalk8s.expand("infra-1", redeploy=True)
        assert (redeployed["retcode"], redeployed["follow_up"]) == (0, [])

    def test_failed_node_is_listed_once_it_has_joined(self, metalk8s):
        metalk8s.declare("infra-1", fails_in_highstate="no space left")
        assert metalk8s.expand()["follow_up"] == []

        metalk8s.declare("infra-1")
        assert list_follow_up(metalk8s.expand()) == {"monitoring-volumes": ["infra-1"]}

    def test_node_that_joined_after_its_run_was_killed_is_listed(self, metalk8s):
        metalk8s.declare("infra-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments)
        metalk8s.wait(120)

        assert list_follow_up(metalk8s.expand()) == {"monitoring-volumes": ["infra-1"]}

    def test_master_whose_run_was_stopped_before_verify_is_listed(self, metalk8s):
        metalk8s.declare("cp-1")
        metalk8s.on_tick = lambda: metalk8s.deployments and metalk8s.request_stop()
        stopped = metalk8s.expand()
        assert (stopped["nodes"][0]["steps"][-1]["name"], stopped["follow_up"]) == ("deploy", [])

        metalk8s.on_tick = lambda: None
        assert list_follow_up(metalk8s.expand()) == {"bootstrap-backup": ["cp-1"]}

    def test_master_that_finished_before_a_kill_is_listed(self, metalk8s):
        metalk8s.declare("cp-1", "cp-2")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments_of("cp-2"))

        assert sorted(list_follow_up(metalk8s.expand())["bootstrap-backup"]) == ["cp-1", "cp-2"]

    def test_node_is_listed_only_once(self, metalk8s):
        metalk8s.declare("infra-1")
        metalk8s.run_until_killed("expand probe=False", lambda: metalk8s.deployments)
        metalk8s.wait(120)

        assert metalk8s.expand(probe=False)["follow_up"]
        assert metalk8s.expand(probe=False)["follow_up"] == []

    def test_node_that_a_removal_has_only_cordoned_needs_none(self, metalk8s):
        metalk8s.add("cp-1")
        metalk8s.run_until_killed("remove_node cp-1", lambda: metalk8s.nodes_with("cordon changed"))

        report = metalk8s.expand("cp-1")

        assert "uncordon" in [step["name"] for step in report["nodes"][0]["steps"]]
        assert (report["retcode"], report["follow_up"]) == (0, [])

    def test_node_whose_redeployment_was_killed_needs_none(self, metalk8s):
        metalk8s.add("infra-1")
        metalk8s.run_until_killed("expand infra-1 redeploy=True", lambda: metalk8s.deployments)
        metalk8s.wait(120)

        report = metalk8s.expand()

        assert (report["retcode"], report["follow_up"]) == (0, [])

    def test_node_of_an_older_releases_journal_is_listed(self, metalk8s):
        metalk8s.declare("infra-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments)
        metalk8s.wait(120)
        config_map = metalk8s.kube.config_map(record.NAMESPACE, record.NAME)
        fields = json.loads(config_map["data"][record.DATA_KEY])
        del fields["joining"]
        data = {record.DATA_KEY: json.dumps(fields)}
        store_config_map(metalk8s.kube, record.NAMESPACE, record.NAME, data, config_map)

        assert list_follow_up(metalk8s.expand()) == {"monitoring-volumes": ["infra-1"]}

    def test_node_that_has_volumes_must_prepare_them(self, metalk8s):
        metalk8s.declare("infra-1", "infra-2")
        volume = {"metadata": {"name": "prometheus"}, "spec": {"nodeName": "infra-1"}}
        metalk8s.kube.put(dependents.VOLUMES.path, volume)
        metalk8s.kube.put("/api/v1/persistentvolumes", {"metadata": {"name": "prometheus"}})

        assert list_follow_up(metalk8s.expand()) == {
            "monitoring-volumes": ["infra-2"],
            "volumes-need-preparing": ["infra-1"],
        }

    def test_standalone_deployment_has_none(self, tmp_path, simulation):
        cluster = Cluster(tmp_path, STANDALONE)
        cluster.declare("cp-1", "infra-1")
        report = cluster.expand()

        assert (report["retcode"], report["follow_up"]) == (0, [])

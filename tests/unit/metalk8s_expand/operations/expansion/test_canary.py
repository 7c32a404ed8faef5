"""A large batch tries one node first, and stops when its first nodes all fail in the same way."""

from __future__ import annotations

import pytest

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from tests.results import read_deployment
from tests.simulation.cluster import VERSION

pytestmark = pytest.mark.heavy

WORKERS = [f"w-{number}" for number in range(1, 9)]


@pytest.fixture
def monitored(metalk8s):
    metalk8s.monitor_pod_network()
    return metalk8s


def list_deployed(metalk8s):
    return [job.node for job in metalk8s.deployments]


def ran_alone(metalk8s, name):
    [first] = metalk8s.deployments_of(name)
    others = [job for job in metalk8s.deployments if job is not first]
    return all(job.started >= first.ended or job.ended <= first.started for job in others)


class TestCanary:
    @pytest.mark.parametrize("first", ["w-1", "cp-1"])
    def test_first_node_joins_alone_and_the_others_in_parallel(self, monitored, first):
        monitored.declare(first, "w-2", "w-3")

        assert monitored.plan()["canary"] == first
        assert monitored.expand()["retcode"] == 0

        assert ran_alone(monitored, first)
        assert not ran_alone(monitored, "w-2")

    def test_batch_that_does_not_outnumber_the_cluster_has_none(self, monitored):
        monitored.add("w-1")
        monitored.declare("w-2", "w-3")

        assert monitored.plan()["canary"] is None

    def test_cluster_without_monitoring_has_none(self, metalk8s):
        metalk8s.declare("w-1", "w-2")

        assert metalk8s.plan()["canary"] is None

    def test_unresponsive_monitor_is_a_warning(self, metalk8s):
        metalk8s.declare("w-1", "w-2")
        sls = metalk8s.master.tree / "metalk8s/addons/node-problem-detector/deployed/wp-monitor.sls"
        sls.parent.mkdir(parents=True)
        sls.touch()

        assert any(
            pod_network.NETWORK_CONDITIONS[0] in warning for warning in metalk8s.plan()["warnings"]
        )

    def test_setting_turns_it_off(self, monitored):
        monitored.declare("w-1", "w-2", pod_network=None)
        monitored.pillar["canary"] = False

        assert monitored.expand()["retcode"] == 0

        assert not ran_alone(monitored, "w-1")

    @pytest.mark.parametrize("status", ["True", "Unknown", None])
    def test_node_without_a_confirmed_pod_network_stops_the_batch(self, monitored, status):
        monitored.declare("w-1", "w-2", "w-3", pod_network=status)

        report = monitored.expand()

        assert report["retcode"] == 8
        assert read_deployment(report, "w-3")["skipped"]
        assert set(monitored.kube.nodes_by_name) == {"boot", "w-1"}

    def test_repeated_run_adds_no_node_until_the_network_works(self, monitored):
        monitored.declare("w-1", "w-2", "w-3", pod_network="True")
        monitored.expand()

        assert monitored.expand()["retcode"] == 8
        assert monitored.expand("w-2")["retcode"] == 8
        assert list_deployed(monitored) == ["w-1"]

        monitored.controllers.report_pod_network("w-1", "False")
        monitored.declare("w-2", "w-3")
        assert monitored.expand()["retcode"] == 0

    def test_host_that_fails_before_it_joins_is_replaced_by_the_next(self, monitored):
        monitored.declare("w-1", fails_early="no route")
        monitored.declare("w-2", "w-3", "w-4")

        report = monitored.expand()

        assert [node["ok"] for node in report["nodes"]] == [False, True, True, True]
        assert ran_alone(monitored, "w-2")

    def test_half_deployed_nodes_that_are_not_ready_count_as_new(self, monitored):
        monitored.add("w-1", "w-2")
        for name in ("w-1", "w-2"):
            monitored.node(name)["status"]["conditions"] = []
            monitored.node(name)["metadata"]["annotations"][IN_PROGRESS_ANNOTATION] = VERSION

        assert monitored.plan()["canary"] == "w-1"

    def test_failed_control_plane_node_still_stops_the_next_one(self, monitored):
        monitored.declare("cp-1", fails_early="no route")
        monitored.declare("cp-2", "w-1")

        report = monitored.expand()

        assert read_deployment(report, "cp-2")["skipped"]
        assert list_deployed(monitored) == ["cp-1", "w-1"]


class TestLegacyDetector:
    """MetalK8s 133.0.13 and 133.0.14 have another condition, and count unfinished nodes as peers."""

    CONDITION = "WorkloadPlaneNetworkUnavailable"

    @pytest.fixture
    def legacy(self, metalk8s):
        def report(name, status):
            conditions = metalk8s.node(name)["status"]["conditions"]
            conditions[1:] = [{"type": self.CONDITION, "status": status}] if status else []

        metalk8s.controllers.report_pod_network = report
        metalk8s.monitor_pod_network()
        return metalk8s

    def test_mine_is_refreshed_for_all_its_peers(self, legacy):
        legacy.add("w-1")
        legacy.declare("w-2")
        legacy.minions.asked.clear()

        assert legacy.expand()["retcode"] == 0

        updates = [names for names, job, _ in legacy.minions.asked if job == "mine.update"]
        assert updates == [["boot", "w-1"], ["w-2"]]

    def test_isolated_canary_stops_the_batch(self, legacy):
        legacy.declare("w-1", "w-2", "w-3", pod_network="True")

        assert legacy.plan()["canary"] == "w-1"
        assert legacy.expand()["retcode"] == 8

        assert list_deployed(legacy) == ["w-1"]
        assert self.CONDITION in legacy.call("health", "w-1")["error"]["text"]

    @pytest.mark.parametrize("canary", [True, False])
    def test_unfinished_nodes_stay_fewer_than_the_working_ones(self, legacy, canary):
        legacy.declare("cp-1", "cp-2", *WORKERS)
        legacy.pillar["canary"] = canary

        assert legacy.expand(max_parallel=8)["retcode"] == 0

        jobs = list(legacy.deployments)
        for job in jobs:
            working = 1 + sum(other.ended <= job.started for other in jobs)
            unfinished = sum(other.started <= job.started < other.ended for other in jobs)
            assert unfinished == 1 or unfinished < working
        assert not ran_alone(legacy, "w-4")

    def test_nodes_that_are_down_count_as_unreachable(self, legacy):
        legacy.add("w-1", "w-2", "w-3")
        legacy.node("w-3")["status"]["conditions"][0]["status"] = "Unknown"
        legacy.declare("w-4", "w-5")

        legacy.expand("w-4,w-5")

        assert list_deployed(legacy) == ["w-4", "w-5"]
        assert ran_alone(legacy, "w-4")

    def test_failed_nodes_in_the_majority_stop_the_batch_until_they_are_fixed(self, legacy):
        def start_kubelets():
            # The rollback keeps a Node on which a kubelet has reported.
            for name in list_deployed(legacy):
                status = legacy.node(name).setdefault("status", {})
                status.setdefault("nodeInfo", {})["kubeletVersion"] = "v1"

        legacy.on_tick = start_kubelets
        legacy.declare("w-1", "w-2", fails_in_highstate="no image")
        legacy.declare("w-3")

        report = legacy.expand()

        assert read_deployment(report, "w-3")["error"]["code"] == "pod-network-unconfirmed"
        assert list_deployed(legacy) == ["w-1", "w-2"]
        legacy.declare("w-1", "w-2")
        report = legacy.expand()
        assert report["retcode"] == 0

    def test_nodes_that_were_rolled_back_do_not_count(self, legacy):
        legacy.declare("w-1", "w-2", fails_early="no route")
        legacy.declare("w-3")

        assert read_deployment(legacy.expand(), "w-3")["ok"]

    def test_condition_from_before_an_upgrade_is_ignored(self, monitored):
        conditions = monitored.node("boot")["status"]["conditions"]
        conditions[1]["lastHeartbeatTime"] = "2026-02-01T00:00:00Z"
        conditions.insert(
            1,
            {"type": self.CONDITION, "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"},
        )
        monitored.declare("w-1", "w-2", "w-3")

        assert monitored.expand()["retcode"] == 0

        assert not ran_alone(monitored, "w-2")


class TestVerification:
    def test_resumed_node_without_a_report_is_noted_as_unknown(self, monitored):
        monitored.declare("cp-1", fails_in_highstate="no image", pod_network=None)
        monitored.expand()
        monitored.declare("cp-1", pod_network=None)

        assert any(
            pod_network.NETWORK_CONDITIONS[0] in note for note in monitored.expand()["notes"]
        )

    def test_node_without_a_report_is_noted_as_unknown(self, monitored):
        monitored.declare("w-1", pod_network=None)

        report = monitored.expand()

        assert report["retcode"] == 0
        assert any(pod_network.NETWORK_CONDITIONS[0] in note for note in report["notes"])

    @pytest.mark.parametrize("name", ["w-1", "boot"])
    def test_health_reports_the_condition_and_the_taint(self, monitored, name):
        monitored.add("w-1")
        monitored.controllers.report_pod_network(name, "True")
        monitored.node(name)["spec"]["taints"] = [
            {"key": pod_network.NETWORK_TAINT, "effect": "NoExecute"}
        ]

        result = monitored.call("health")

        assert result["retcode"] == 8
        assert pod_network.NETWORK_CONDITIONS[0] in result["error"]["text"]
        assert pod_network.NETWORK_TAINT in result["error"]["text"]


class TestFailureStreak:
    @pytest.mark.parametrize(("max_parallel", "started"), [(1, 3), (2, 3), (5, 5)])
    def test_equal_failures_stop_the_batch(self, metalk8s, max_parallel, started):
        metalk8s.declare(*WORKERS, fails_early="no repository")

        report = metalk8s.expand(max_parallel=max_parallel)

        assert report["retcode"] == 8
        assert list_deployed(metalk8s) == WORKERS[:started]
        assert all(node["skipped"] for node in report["nodes"][started:])

    def test_canaries_that_fail_in_the_same_way_stop_the_batch(self, monitored):
        monitored.declare(*(f"w-{number}" for number in range(1, 101)), fails_early="no repository")

        assert monitored.expand()["retcode"] == 8

        assert list_deployed(monitored) == WORKERS[:3]
        assert monitored.kube.lists < 50

    def test_stop_request_is_no_failure(self, metalk8s):
        metalk8s.declare(*WORKERS)
        metalk8s.on_tick = lambda: len(metalk8s.deployments) == 3 and metalk8s.request_stop()

        report = metalk8s.expand(max_parallel=3)

        assert report["retcode"] == 10
        assert "stopped" in read_deployment(report, "w-8")["skipped"]

    def test_different_failures_do_not(self, metalk8s):
        metalk8s.declare(*WORKERS, fails_early="no repository")
        metalk8s.declare("w-2", fails_early="a full disk")

        metalk8s.expand(max_parallel=1)

        assert list_deployed(metalk8s) == WORKERS

    def test_quick_failures_do_not_if_a_slower_node_succeeds(self, metalk8s):
        metalk8s.declare(*WORKERS)
        metalk8s.declare("w-1", "w-2", "w-3", fails_early="no repository")

        report = metalk8s.expand(max_parallel=4)

        assert [node["ok"] for node in report["nodes"]] == [False] * 3 + [True] * 5

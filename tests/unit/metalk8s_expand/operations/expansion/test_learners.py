"""On MetalK8s, a new etcd member joins as a learner, and no needed voter is restarted."""

from __future__ import annotations

import json
from dataclasses import replace

import mock
import pytest

from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.deployments.metalk8s.adjustments import inspection as adjustments_inspection
from metalk8s_expand.platform.errors import QuorumError, UnreachableError
from metalk8s_expand.platform.remote import clear_etcd
from tests.fakes.scripts import build_script_result
from tests.results import read_deployment
from tests.simulation.cluster import VERSION
from tests.simulation.machines import ETCD

pytestmark = pytest.mark.heavy


def list_changes(metalk8s):
    """Return the kinds of the changes to etcd's members."""
    return [change.split()[0] for change in metalk8s.etcd.changed]


def stop_member(metalk8s, name):
    metalk8s.stop(name, ETCD)


def declare_with_stale_etcd(metalk8s, name):
    metalk8s.declare(name)
    machine = metalk8s.machine(name)
    machine.install_minion(name)
    machine.start(ETCD)
    machine.member_id = 99


def test_members_join_as_learners_after_the_snapshot(metalk8s):
    metalk8s.declare("cp-1", "cp-2")

    assert read_deployment(metalk8s.plan(), "cp-1")["adjustments"]["etcd_join"] == "learner"
    assert metalk8s.expand()["retcode"] == 0

    assert list_changes(metalk8s) == ["add", "promote", "add", "promote"]
    assert metalk8s.events[0].kind == "snapshot"
    assert metalk8s.side_effects == [
        ("snapshot", ""),
        ("proxy reloaded", "cp-1"),
        ("proxy reloaded", "boot"),
    ]


@pytest.mark.parametrize(("max_parallel", "overlaps"), [(2, True), (1, False)])
def test_workers_need_not_wait_for_a_learner(metalk8s, max_parallel, overlaps):
    metalk8s.declare("cp-1", "w-1")

    assert metalk8s.expand(max_parallel=max_parallel)["retcode"] == 0

    [member_job], [worker_job] = metalk8s.deployments_of("cp-1"), metalk8s.deployments_of("w-1")
    assert (worker_job.started < member_job.ended) == overlaps


@pytest.mark.parametrize("change", ["add", "promote"])
def test_lost_response_of_etcd_changes_nothing_twice(metalk8s, change):
    metalk8s.declare("cp-1")
    metalk8s.etcd.lost_replies.append(change)

    assert metalk8s.expand()["retcode"] == 0

    assert list_changes(metalk8s) == ["add", "promote"]


def test_deployment_that_asked_the_learner_for_the_members_is_repeated(metalk8s):
    metalk8s.declare("cp-1", hits_race=True)

    report = metalk8s.expand()

    assert report["retcode"] == 0
    assert all(step["ok"] for step in report["nodes"][0]["steps"])
    assert len(metalk8s.deployments) == 2
    assert list_changes(metalk8s) == ["add", "promote"]


@pytest.mark.parametrize(
    ("old", "new"),
    [("metalk8s_etcd.member_present", "metalk8s_etcd.voter_present"), (":2380", ":12380")],
)
def test_unfamiliar_registration_adds_a_third_voter_with_a_warning(metalk8s, old, new):
    metalk8s.add("cp-2")
    metalk8s.declare("cp-1", "w-1")
    familiar_warnings = metalk8s.plan()["warnings"]
    metalk8s.master.edit_sls("metalk8s.orchestrate.register_etcd", old, new)

    plan = metalk8s.plan()

    assert read_deployment(plan, "cp-1")["adjustments"]["etcd_join"] == "voter"
    assert len(plan["warnings"]) == len(familiar_warnings) + 1
    assert metalk8s.expand()["retcode"] == 0
    assert metalk8s.nodes_with("voter added") == ["cp-1"]


@pytest.mark.parametrize("behavior", [{"fails_early": "no route"}, {"etcd_starts": False}])
def test_failed_deployment_leaves_no_learner(metalk8s, behavior):
    metalk8s.declare("cp-1", **behavior)

    report = metalk8s.expand()

    assert report["retcode"] == 8
    assert list_changes(metalk8s) == ["add", "remove"]
    assert len(metalk8s.deployments) == 1
    assert any("learner" in change for change in report["nodes"][0]["undone"])


def test_learner_that_replaces_an_unrecorded_one_is_promoted(metalk8s):
    metalk8s.declare("cp-1")
    metalk8s.etcd.add(metalk8s.addresses["cp-1"])

    assert metalk8s.expand()["retcode"] == 0

    assert list_changes(metalk8s) == ["add", "remove", "add", "promote"]


def test_learner_that_never_catches_up_is_removed(metalk8s):
    metalk8s.declare("cp-1")
    metalk8s.member("boot").raft_index = 10**6

    assert metalk8s.expand()["retcode"] == 8

    assert list_changes(metalk8s) == ["add", "remove"]


def test_learner_stays_while_a_deployment_that_timed_out_still_runs(metalk8s):
    """Without the learner, that deployment would add a voter."""
    metalk8s.declare("cp-1", install_s=100)
    metalk8s.pillar["deploy_timeout"] = 60

    assert metalk8s.expand()["retcode"] != 0
    assert metalk8s.member("cp-1").learner

    metalk8s.pillar["deploy_timeout"] = 600
    assert metalk8s.expand()["retcode"] == 0
    assert list_changes(metalk8s) == ["add", "promote"]


@pytest.mark.parametrize("adjusts", [True, False])
def test_stale_etcd_pod_is_cleared_before_the_member_is_added(metalk8s, adjusts):
    metalk8s.pillar["adjust_deployment"] = adjusts
    declare_with_stale_etcd(metalk8s, "cp-1")

    assert metalk8s.expand()["retcode"] == 0

    assert metalk8s.nodes_with("etcd cleared") == ["cp-1"]
    [job] = metalk8s.deployments
    assert job.ended - job.started < 60


@pytest.mark.parametrize("is_other_member", [True, False])
def test_reset_is_suggested_only_for_the_nodes_own_stale_etcd(metalk8s, is_other_member):
    declare_with_stale_etcd(metalk8s, "cp-1")
    response = {"changes": ["removed x"], "error": "failed", "is_other_member": is_other_member}
    result = build_script_result("cp-1", clear_etcd, response)

    simulate = metalk8s.ssh.run_script

    def run_script(target, script, *arguments):
        return result if script is clear_etcd else simulate(target, script, *arguments)

    with mock.patch.object(metalk8s.ssh, "run_script", run_script):
        [node] = metalk8s.expand()["nodes"]

    assert "already done on the host: removed x" in node["error"]["problems"]
    assert ("remove_node cp-1" in node["error"]["hint"]) != is_other_member


def test_learner_is_removed_before_metalk8s_adds_a_voter_at_another_address(metalk8s):
    metalk8s.declare("cp-1", preferred_address="192.0.2.200")

    metalk8s.expand()

    assert list_changes(metalk8s)[:2] == ["add", "remove"]
    assert metalk8s.nodes_with("voter added") == ["cp-1"]


def test_no_member_is_added_if_metalk8s_already_uses_another_address(metalk8s):
    metalk8s.declare("cp-1", preferred_address="192.0.2.200")
    metalk8s.minions.cached_grains["cp-1"] = {"metalk8s": {"control_plane_ip": "192.0.2.200"}}

    assert metalk8s.expand()["retcode"] == 3

    assert (list_changes(metalk8s), metalk8s.deployments) == ([], [])


def test_fault_of_the_master_does_not_turn_a_learner_into_a_voter(metalk8s):
    metalk8s.declare("cp-1", "w-1")
    fault = UnreachableError("the pillar is incomplete")

    with mock.patch.object(adjustments_inspection, "open_renderer", side_effect=fault):
        report = metalk8s.expand()

    assert [node["ok"] for node in report["nodes"]] == [False, True]
    assert list_changes(metalk8s) == []


def test_slow_learner_gets_its_five_minutes_after_the_race(metalk8s):
    metalk8s.declare("cp-1", hits_race=True)
    leader = metalk8s.member("boot")
    metalk8s.etcd.put(replace(leader, raft_index=10**6))
    catches_up_at = metalk8s.clock.time + 200
    metalk8s.on_tick = lambda: metalk8s.clock.time > catches_up_at and metalk8s.etcd.put(leader)

    assert metalk8s.expand()["retcode"] == 0


def test_learner_is_still_promoted_after_the_timeout_of_its_deployment(metalk8s):
    metalk8s.declare("cp-1", install_s=70)
    metalk8s.declare(*(f"w-{number}" for number in range(1, 9)))
    metalk8s.pillar["deploy_timeout"] = 60

    metalk8s.expand(max_parallel=2)

    [job] = metalk8s.deployments_of("cp-1")
    assert job.ended - job.started < 100


class TestKilledRun:
    @pytest.mark.parametrize("has_started", [False, True])
    def test_learner_of_a_node_that_is_no_longer_declared_is_removed(self, metalk8s, has_started):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments, with_jobs=not has_started)
        metalk8s.wait(400 if has_started else 0)
        del metalk8s.pillar["nodes"]["cp-1"]
        metalk8s.declare("w-1")

        assert metalk8s.plan()["pending_work"] == {"promote-or-remove-learner": ["cp-1"]}
        assert metalk8s.expand()["retcode"] == 0
        assert list_changes(metalk8s) == ["add", "remove"]

    def test_no_voter_is_added_next_to_a_learner_that_cannot_be_removed(self, metalk8s):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments, with_jobs=True)
        metalk8s.declare("cp-2")
        metalk8s.pillar["adjust_deployment"] = False

        with mock.patch.object(metalk8s.etcd, "_remove", side_effect=UnreachableError("timeout")):
            assert metalk8s.expand("cp-2")["retcode"] == QuorumError.retcode

        assert metalk8s.deployments_of("cp-2") == []

    def test_next_run_promotes_the_learner_of_a_deployment_that_still_runs(self, metalk8s):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments)
        metalk8s.wait(60)

        assert metalk8s.expand()["retcode"] == 0

        assert list_changes(metalk8s) == ["add", "promote"]
        assert len(metalk8s.deployments) == 1

    def test_next_run_promotes_a_learner_whose_deployment_has_given_up(self, metalk8s):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments)
        metalk8s.wait(400)

        assert metalk8s.expand()["retcode"] == 0

        assert list_changes(metalk8s) == ["add", "promote"]
        assert metalk8s.nodes_with("etcd cleared") == []

    def test_next_run_replaces_a_learner_that_has_not_started(self, metalk8s):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments, with_jobs=True)

        assert metalk8s.expand()["retcode"] == 0

        assert list_changes(metalk8s) == ["add", "remove", "add", "promote"]

    @pytest.mark.parametrize("other", ["w-1", "cp-2"])
    def test_run_for_another_node_removes_the_stray_learner(self, metalk8s, other):
        metalk8s.declare("cp-1")
        metalk8s.run_until_killed("expand", lambda: metalk8s.deployments, with_jobs=True)
        metalk8s.declare(other)

        assert metalk8s.expand(other)["retcode"] == 0

        assert metalk8s.member("cp-1") is None


class TestRedeployment:
    @pytest.mark.parametrize("function", ["plan", "expand"])
    def test_voter_that_the_quorum_needs_is_not_redeployed(self, metalk8s, function):
        metalk8s.add("cp-1", "cp-2")
        stop_member(metalk8s, "cp-2")

        result = metalk8s.call(function, "cp-1", redeploy=True)

        assert result["retcode"] == QuorumError.retcode
        assert metalk8s.deployments == []
        assert "first add a node" not in json.dumps(result)

    def test_one_of_two_voters_is_not_redeployed(self, metalk8s):
        metalk8s.add("cp-1")

        result = metalk8s.expand("cp-1", redeploy=True)

        assert result["retcode"] == QuorumError.retcode
        assert "first add a node with the etcd role" in result["error"]["hint"]
        metalk8s.add("cp-2")
        assert metalk8s.expand("cp-1,cp-2", redeploy=True)["retcode"] == 0
        assert list_changes(metalk8s) == []

    def test_voter_that_fails_during_the_run_stops_the_next_redeployment(self, metalk8s):
        metalk8s.add("cp-1", "cp-2")

        def stop_boot_during_first_job():
            if metalk8s.deployments:
                stop_member(metalk8s, "boot")

        metalk8s.on_tick = stop_boot_during_first_job
        report = metalk8s.expand("cp-1,cp-2", redeploy=True)

        assert read_deployment(report, "cp-2")["error"]["type"] == "QuorumError"
        assert metalk8s.deployments_of("cp-2") == []

    def test_unfinished_deployment_of_the_second_voter_is_resumed(self, metalk8s):
        metalk8s.declare("cp-1", fails_in_highstate="no package")
        assert metalk8s.expand()["retcode"] == 8
        metalk8s.declare("cp-1")

        assert metalk8s.expand()["retcode"] == 0

    def test_unfinished_deployment_waits_if_it_would_restart_a_needed_voter(self, metalk8s):
        """cp-2 has joined since cp-1's Pod was written, so MetalK8s would write another Pod."""
        metalk8s.add("cp-1", "cp-2")
        metalk8s.node("cp-1")["metadata"]["annotations"][IN_PROGRESS_ANNOTATION] = VERSION
        stop_member(metalk8s, "cp-2")

        assert metalk8s.expand("cp-1")["retcode"] == QuorumError.retcode

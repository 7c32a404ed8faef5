"""Test what ``replace_node`` refuses, and what it leaves alone."""

import copy
import shutil
from pathlib import Path

import mock
import pytest

from metalk8s_expand.commands import lifecycle
from metalk8s_expand.operations.preflight import hosts, trials
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.reports.loader import load_report
from metalk8s_expand.runs.steps import HOST_CHECKS
from tests.fakes.pods import pod
from tests.simulation.cluster import SPARE_ADDRESS
from tests.simulation.etcd import Member
from tests.simulation.examples import index_nodes, listen
from tests.simulation.jobs import Behavior
from tests.simulation.machines import ETCD, MINION, build_host_key
from tests.unit.metalk8s_expand.operations.replacement.scenarios import SCENARIOS, Scenario

pytestmark = pytest.mark.heavy

ADD_FIRST = SCENARIOS["live master, new name and address"]
REMOVE_FIRST = SCENARIOS["live master, new address"]
both_orders = pytest.mark.parametrize(
    "scenario", [ADD_FIRST, REMOVE_FIRST], ids=lambda scenario: scenario.order
)


def refuse(cluster, command):
    """Return the error of a command that its dry run predicts, and that changes nothing."""
    before = cluster.changes
    prediction = cluster.run(f"{command} dry_run=True")
    error = cluster.run(command)["error"]
    assert prediction["retcode"] == error["retcode"]
    assert cluster.changes == before
    return error


def list_codes(report):
    return [note["code"] for note in report["note_details"]]


class TestNothingChanges:
    @both_orders
    def test_new_host_fails_the_preflight(self, cluster, scenario):
        cluster.machines[SPARE_ADDRESS].lacks_systemd = True
        command = scenario.set_up(cluster)
        error = refuse(cluster, command)
        assert (error["retcode"], error["commands"]) == (3, [])

    @both_orders
    def test_new_host_is_unreachable(self, cluster, scenario):
        cluster.machines[SPARE_ADDRESS].ssh_failure = "time-out"
        assert refuse(cluster, scenario.set_up(cluster))["code"] == "hosts-unreachable"

    @both_orders
    def test_new_node_has_another_version(self, cluster, scenario):
        command = scenario.set_up(cluster)
        cluster.pillar["nodes"][scenario.new]["version"] = "135.0.0"
        assert refuse(cluster, command)["code"] == "plan-rejected"

    @both_orders
    def test_pod_would_be_lost(self, cluster, scenario):
        cluster.kube.put_pod(pod("bare", ""), "cp-1")
        command = scenario.set_up(cluster)
        assert refuse(cluster, command)["commands"] == [f"{command} accept_loss=ns/bare"]

    @both_orders
    def test_another_member_is_down(self, cluster, scenario):
        cluster.power_off("cp-2")
        assert refuse(cluster, scenario.set_up(cluster))["retcode"] == 6

    @both_orders
    def test_force_is_given_for_a_live_host(self, cluster, scenario):
        command = scenario.set_up(cluster)
        assert refuse(cluster, f"{command} force=True")["commands"] == [command]

    @pytest.mark.parametrize("busy", ["cp-1", "cp-2"], ids=["new node", "other member"])
    def test_earlier_job_is_still_running(self, cluster, busy):
        command = REMOVE_FIRST.set_up(cluster)
        before = cluster.changes

        with mock.patch.object(lifecycle, "_wait_for_earlier_jobs", return_value={busy: "job 44"}):
            assert cluster.run(command)["retcode"] == 9

        assert cluster.changes == before

    def test_both_halves_have_problems(self, cluster):
        cluster.kube.put_pod(pod("bare", ""), "cp-1")
        cluster.machines[SPARE_ADDRESS].lacks_systemd = True
        error = refuse(cluster, REMOVE_FIRST.set_up(cluster))
        assert (error["retcode"], len(error["problems"])) == (3, 2)

    def test_dead_host_is_still_declared(self, cluster):
        cluster.power_off("cp-1")
        error = refuse(cluster, "salt-run metalk8s_expand.replace_node cp-1 force=True")
        assert error["code"] == "hosts-unreachable"

    def test_new_node_is_dead_too(self, cluster):
        cluster.add("w-9")
        cluster.power_off("w-1")
        cluster.power_off("w-9")
        error = refuse(cluster, "salt-run metalk8s_expand.replace_node w-1 new=w-9 force=True")
        assert (error["code"], error["node"]) == ("hosts-unreachable", "w-9")

    def test_declared_host_is_another_node(self, cluster):
        cluster.declare_like("cp-1", "cp-1", address=cluster.pillar["nodes"].pop("w-1")["address"])
        assert refuse(cluster, "salt-run metalk8s_expand.replace_node cp-1")["retcode"] == 5

    @pytest.mark.parametrize(
        ("arguments", "retcode"),
        [
            ("typo", 2),
            ("typo new=w-1", 2),
            ("w-1 new=typo", 2),
            ("w-1,cp-1", 2),
            ("w-1 'new=w-*'", 2),
            ("w-1 plan=xyz", 2),
            ("boot new=cp-1", 5),
        ],
    )
    def test_arguments_are_wrong(self, cluster, arguments, retcode):
        error = refuse(cluster, f"salt-run metalk8s_expand.replace_node {arguments}")
        assert error["retcode"] == retcode


class TestDeclaredHostIsTheNode:
    @pytest.mark.parametrize("arguments", [{"force": True}, {"new": "cp-1"}])
    @pytest.mark.parametrize("ssh_failure", [None, "time-out"])
    def test_healthy_node_has_nothing_to_replace(self, cluster, arguments, ssh_failure):
        cluster.machine("cp-1").ssh_failure = ssh_failure
        before = cluster.changes
        report = cluster.replace("cp-1", **arguments)
        assert (report["retcode"], report["unchanged"]) == (0, True)
        assert "nothing-to-replace" in list_codes(report)
        assert "removed" not in report
        assert cluster.changes == before

    def test_unhealthy_replacement_is_not_removed(self, cluster):
        command = SCENARIOS["reinstalled master"].set_up(cluster)
        cluster.run(command)
        cluster.stop_kubelet("cp-1")
        cluster.stop("cp-1", ETCD, MINION)
        before = cluster.changes
        assert cluster.run(command)["retcode"] != 0
        assert cluster.changes == before

    def test_old_kubelet_that_overwrites_the_node_does_not_make_it_old(self, cluster):
        old_status = copy.deepcopy(cluster.node("cp-1")["status"])
        command = SCENARIOS["dead master, new address"].set_up(cluster)
        cluster.run(command)
        cluster.node("cp-1")["status"] = old_status
        assert refuse(cluster, command)["retcode"] == 5

    def test_added_role_is_no_reason_to_wipe(self, cluster):
        cluster.declare_like("w-1", "w-1", profile="control-plane-worker")
        assert refuse(cluster, "salt-run metalk8s_expand.replace_node w-1")["retcode"] == 5

    def test_image_with_an_unused_minion_of_that_name_is_another_machine(self, cluster):
        cluster.reinstall("w-1", "fresh")
        cluster.machine("w-1").facts["names"] = ["w-1"]
        assert cluster.replace("w-1", force=True)["replaced"] == "w-1"
        assert cluster.machine("w-1").requests == []


class TestFailureHalfway:
    @both_orders
    @pytest.mark.parametrize("failure", ["fails_early", "fails_in_highstate"])
    def test_failed_deployment_is_resumed(self, cluster, scenario, failure):
        old_machine = cluster.machine("cp-1")
        command = scenario.set_up(cluster)
        cluster.behaviors[scenario.new] = Behavior(**{failure: "no space left"})
        report = cluster.run(command)
        assert (report["retcode"], report.get("replaced")) == (8, None)
        assert old_machine.is_wiped == (scenario is REMOVE_FIRST)

        cluster.behaviors[scenario.new] = Behavior()
        assert cluster.run(report["command"])["retcode"] == 0
        scenario.check(cluster, old_machine)

    def test_failed_removal_starts_no_deployment(self, cluster):
        cluster.machine("cp-1").failed = ["cannot stop the kubelet"]
        assert cluster.run(REMOVE_FIRST.set_up(cluster))["retcode"] == 8
        assert cluster.deployments == []

    def test_failed_cleanup_does_not_keep_the_replacement_out(self, cluster):
        old_machine = cluster.machine("cp-1")
        failure = {"state": {"result": False}}
        cluster.minions.on_proxy_reload = lambda name: None if cluster.deployments else failure
        report = cluster.run(REMOVE_FIRST.set_up(cluster))
        assert report["retcode"] == 8
        REMOVE_FIRST.check(cluster, old_machine)
        assert cluster.run(report["command"])["retcode"] == 0

    @pytest.mark.parametrize("changed", ["Node", "member"])
    def test_node_that_took_the_old_name_meanwhile_is_not_removed(self, cluster, changed):
        old_id = cluster.member("cp-1").id

        def take_name():
            if cluster.deployments and changed == "Node":
                cluster.node("cp-1")["metadata"]["uid"] = "another"
            elif cluster.deployments and cluster.etcd.listed.pop(old_id, None):
                cluster.etcd.put(Member(2, cluster.addresses["cp-1"], "cp-1"))
                cluster.machine("cp-1").member_id = 2

        cluster.on_tick = take_name
        report = cluster.run(ADD_FIRST.set_up(cluster))
        assert (report["retcode"], list_codes(report)[-1]) == (5, "plan-changed")
        assert cluster.machine("cp-1").requests == []

    @pytest.mark.parametrize("changed", ["Node", "member"])
    def test_node_that_took_the_old_name_during_the_host_checks_is_not_removed(
        self, cluster, changed
    ):
        command = REMOVE_FIRST.set_up(cluster)
        check_hosts = hosts.run_host_preflight
        before = cluster.changes

        def take_name(*arguments):
            if changed == "Node":
                cluster.node("cp-1")["metadata"]["uid"] = "another"
            else:
                del cluster.etcd.listed[cluster.member("cp-1").id]
                cluster.etcd.put(Member(2, cluster.addresses["cp-1"], "cp-1"))
                cluster.machine("cp-1").member_id = 2
            return check_hosts(*arguments)

        with mock.patch.object(hosts, "run_host_preflight", take_name):
            assert cluster.run(command)["error"]["code"] == "plan-changed"
        assert cluster.changes == before

    def test_cordoned_node_replaces_nothing(self, cluster):
        cluster.add("w-9")
        cluster.node("w-9")["spec"]["unschedulable"] = True
        report = cluster.replace("w-1", new="w-9")
        assert (report["retcode"], list_codes(report)[-1]) == (8, "replacement-not-ready")
        assert cluster.machine("w-1").requests == []

    def test_stop_request_ends_the_run_between_the_halves(self, cluster):
        # The run sees the request when it next renews its lock, so the cleanup has to take time.
        cluster.minions.can_reload_proxy = lambda name: False
        cluster.on_tick = lambda: "cp-1" in cluster.kube.nodes_by_name or cluster.request_stop()
        assert cluster.run(REMOVE_FIRST.set_up(cluster))["retcode"] == 10
        assert cluster.deployments == []

    def test_key_of_the_old_name_does_not_lead_to_the_new_host(self, cluster):
        scenario = SCENARIOS["reinstalled master, new name"]
        command = scenario.set_up(cluster)
        cluster.run(command)
        cluster.keys.known["cp-1"] = ("minions_pre", "old key")
        assert cluster.run(command)["retcode"] == 0
        scenario.check(cluster, None)


class TestNodeWasDeletedByHand:
    """The blank new host says nothing about the old one."""

    def set_up(self, cluster, scenario):
        command = scenario.set_up(cluster).removesuffix(" force=True")
        del cluster.kube.nodes_by_name[scenario.old]
        return command

    @pytest.mark.parametrize("name", ["w-1", "cp-1"])
    def test_dead_host_needs_force(self, cluster, name):
        scenario = Scenario(name, name, "off", moves=True)
        command = self.set_up(cluster, scenario)
        assert refuse(cluster, command)["retcode"] == 4
        report = cluster.follow_preview(cluster.run(f"{command} dry_run=True")["next_command"])
        assert (report["replaced"], report["plan"]["given_up"]) == (name, True)
        scenario.check(cluster, None)

    def test_live_host_is_found_through_its_member(self, cluster):
        old_machine = cluster.machine("cp-1")
        assert cluster.run(self.set_up(cluster, REMOVE_FIRST))["retcode"] == 0
        REMOVE_FIRST.check(cluster, old_machine)

    @pytest.mark.parametrize("option", ["", " force=True"])
    def test_live_host_without_an_address_is_not_abandoned(self, cluster, option):
        command = self.set_up(cluster, Scenario("w-1", "w-1", "live", moves=True)) + option
        assert refuse(cluster, command)["code"] == "node-is-alive"
        assert cluster.run(f"{command} dry_run=True")["next_command"] is None


@pytest.mark.parametrize("is_registered", [False, True])
def test_key_and_learner_of_a_failed_attempt_on_a_reinstalled_host(cluster, is_registered):
    scenario = SCENARIOS["dead master, new address"]
    command = scenario.set_up(cluster)
    cluster.call("remove_node", "cp-1", force=True)
    if is_registered:
        assert "error" not in cluster.call("register", "cp-1")
    cluster.etcd.add(SPARE_ADDRESS)
    cluster.keys.known["cp-1"] = ("minions", "key of the attempt")
    assert cluster.run(command)["retcode"] == 0
    scenario.check(cluster, None)


def test_abandoned_host_is_wiped_when_it_registers_again(cluster):
    old_machine, node = cluster.machine("w-1"), copy.deepcopy(cluster.node("w-1"))
    cluster.run(SCENARIOS["dead worker, new name and address"].set_up(cluster))
    node["metadata"]["annotations"] = {}
    cluster.kube.nodes_by_name["w-1"] = node
    old_machine.boot()
    assert cluster.replace("w-1", new="w-9")["retcode"] == 0
    assert (old_machine.history, cluster.machine("w-9").history) == (["wiped"], ["installed"])


def test_template_of_a_dead_node_at_another_address_is_another_machine(cluster):
    template = {"names": ["w-1"], "machine_id": cluster.machine("w-1").machine_id}
    cluster.machines[SPARE_ADDRESS].facts.update(template)
    command = Scenario("w-1", "w-1", "off", moves=True).set_up(cluster)
    assert cluster.run(command)["replaced"] == "w-1"


def test_clone_at_the_declared_address_of_the_old_node_is_not_wiped(cluster):
    cluster.declare("w-9")
    cluster.machines[SPARE_ADDRESS].facts = {**cluster.machine("w-1").inspect(), "master_key": ""}
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    assert refuse(cluster, "salt-run metalk8s_expand.replace_node w-1 new=w-9")["retcode"] == 5


class TestPodsOfADeadNode:
    def test_expand_after_a_forced_removal_does_not_inherit_them(self, cluster):
        cluster.kube.put_pod(pod("db", "StatefulSet"), "w-1")
        cluster.reinstall("w-1", "fresh")
        assert cluster.call("remove_node", "w-1", force=True)["retcode"] == 0
        assert cluster.expand("w-1")["retcode"] == 0
        assert cluster.kube.pods_by_name == {}

    def test_name_is_not_reused_until_they_are_gone(self, cluster):
        cluster.kube.put_pod(pod("db", "StatefulSet"), "w-1")
        cluster.kube.pods_by_name["db"]["metadata"]["finalizers"] = ["a.b/hold"]
        cluster.reinstall("w-1", "fresh")
        report = cluster.replace("w-1", force=True)
        assert (report["retcode"], report["nodes"][-1]["error"]["code"]) == (7, "old-pods-remain")
        assert cluster.run(report["command"])["nodes"][-1]["error"]["code"] == "old-pods-remain"
        assert "w-1" not in cluster.kube.nodes_by_name

        del cluster.kube.pods_by_name["db"]["metadata"]["finalizers"]
        assert cluster.run(report["command"])["retcode"] == 0
        assert cluster.kube.pods_by_name == {}


class TestPinnedHostKeys:
    """The old host's key has left the pillar, and SSH accepts no unknown key."""

    @pytest.fixture
    def old_machine(self, cluster):
        old_machine = cluster.machine("w-1")
        Path(cluster.opts["known_hosts_file"]).unlink()
        old_machine.host_key = build_host_key(b"o")
        cluster.declare_like("w-1", "w-1", ssh={"host_key": old_machine.host_key})
        cluster.call("remove_node", "w-1", dry_run=True)
        new_key = cluster.machines[SPARE_ADDRESS].host_key = build_host_key(b"n")
        cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS, ssh={"host_key": new_key})
        return old_machine

    def clear_cache(self, cluster):
        shutil.rmtree(cache.locate_directory(cluster.opts))

    def test_master_remembers_the_key(self, cluster, old_machine):
        cluster.stop("w-1", MINION)
        assert cluster.replace("w-1")["retcode"] == 0
        assert old_machine.is_wiped

    def test_key_from_the_minion_outlives_that_minion(self, cluster, old_machine):
        self.clear_cache(cluster)
        old_machine.failed = ["cannot stop the kubelet"]
        assert cluster.replace("w-1")["retcode"] == 8
        assert "w-1" not in cluster.keys.known
        old_machine.failed = []
        assert cluster.replace("w-1")["retcode"] == 0
        assert old_machine.is_wiped

    def test_unknown_key_is_not_accepted(self, cluster, old_machine):
        self.clear_cache(cluster)
        cluster.stop("w-1", MINION)
        assert refuse(cluster, "salt-run metalk8s_expand.replace_node w-1")["retcode"] == 4


@pytest.mark.parametrize("approved", [(), ("boot",)])
def test_approved_removal_does_not_cover_a_later_proxy_restart(cluster, approved):
    cluster.minions.can_reload_proxy = lambda name: name not in approved
    digest = cluster.call("remove_node", "cp-1", dry_run=True)["digest"]
    cluster.minions.can_reload_proxy = lambda name: name not in (*approved, "w-1")
    assert cluster.call("remove_node", "cp-1", plan=digest)["error"]["code"] == "plan-changed"


@both_orders
def test_one_report_covers_both_halves_and_the_host_checks(cluster, scenario):
    def check_slowly(*arguments):
        cluster.wait(7)
        return []

    earlier = len(cache.list_reports(cluster.opts))
    with mock.patch.object(trials, "run_deployment_checks", check_slowly), listen() as events:
        report = cluster.run(scenario.set_up(cluster))

    assert (len(cache.list_reports(cluster.opts)), bool(report["page"])) == (earlier + 1, True)
    assert [data["retcode"] for tag, data in events if tag == "ended"] == [0]
    for moment, name in (("before", "cp-1"), ("after", scenario.new)):
        assert index_nodes(report["cluster"][moment]).keys() == {"boot", "cp-2", "w-1", name}
    outcomes = {(node.name, node.outcome) for node in load_report(report).nodes}
    assert outcomes == {("cp-1", "removed"), (scenario.new, "added")}
    steps = [step for node in report["nodes"] for step in node["steps"]]
    assert [round(step["elapsed"]) for step in steps if step["name"] == HOST_CHECKS] == [7]


def test_report_names_the_job_that_was_killed(cluster):
    command = ADD_FIRST.set_up(cluster)
    with mock.patch.object(lifecycle, "_wait_for_earlier_jobs", return_value={"cp-1": "job 44"}):
        report = cluster.run(command)
    assert any("job 44" in note for note in report["notes"])
    assert report["retcode"] == 0

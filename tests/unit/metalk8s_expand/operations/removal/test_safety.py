"""Test that each safety check is wired in, and runs right before the step that it protects."""

import copy

import mock
import pytest

from metalk8s_expand.cluster import etcd_snapshot
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.platform.errors import ConflictError, PreflightError
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes import journal
from tests.fakes.leases import who
from tests.fakes.nodes import ready_node
from tests.fakes.pods import pod
from tests.results import error_of, step_names
from tests.simulation.etcd import Member
from tests.simulation.events import select_destructive
from tests.simulation.machines import ETCD, Machine
from tests.simulation.removal import ADDRESSES

UPGRADE = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.upgrade"), 7)
DESTRUCTIVE_STEPS = ["out_of_service", "api_server", "member", "retire", "key", "node"]


def remove_with_step(cluster, step):
    is_dead = step == "out_of_service"
    if is_dead:
        cluster.power_off("cp-1")
    return cluster.remove("cp-1", force=is_dead)


def assert_refused(cluster, name, retcode, code, **arguments):
    assert code in cluster.remove(name, dry_run=True, **arguments)["refusal_codes"]
    assert cluster.remove(name, **arguments)["retcode"] == retcode
    assert cluster.changes == []


def stop_other_kubelets(cluster):
    for name in ("boot", "cp-2"):
        cluster.stop_kubelet(name)


class TestPlan:
    @pytest.mark.parametrize("force", [False, True])
    def test_quorum_is_never_overridden(self, cluster, force):
        cluster.stop("cp-2", ETCD)

        assert_refused(cluster, "cp-1", 6, "quorum", force=force)

    def test_quorum_counts_a_member_of_any_name(self, cluster):
        cluster.stop("cp-2", ETCD)
        cluster.etcd.listed[1].name = "restored"

        assert_refused(cluster, "cp-1", 6, "quorum")

    def test_node_is_kept_while_its_member_is_unknown(self, cluster):
        cluster.etcd.put(Member(1, "a.example.com", "a"))

        assert_refused(cluster, "cp-1", 6, "quorum")
        assert cluster.remove("w-1")["retcode"] == 0, "the member cannot be that of a worker"

    @pytest.mark.parametrize("name", ["w-1", "cp-1"])
    def test_mistyped_address_does_not_remove_the_member_of_another_node(self, cluster, name):
        declaration = cluster.pillar["nodes"][name]
        declaration.update(ssh={"host": declaration["address"]}, address=ADDRESSES["boot"])

        assert cluster.remove(name)["retcode"] == 0
        assert list(cluster.etcd.listed) == ([1, 2, 3] if name == "w-1" else [2, 3])

    def test_departing_member_is_not_asked_about_the_others(self, cluster):
        for name in ("boot", "cp-2"):
            cluster.member(name).is_reachable = False

        assert cluster.remove("cp-1")["error"]["code"] == "etcd-unreachable"

    def test_masters_that_are_not_ready_do_not_count(self, cluster):
        stop_other_kubelets(cluster)

        assert_refused(cluster, "cp-1", 5, "indispensable")

    def test_last_api_server_is_kept_without_its_node_or_its_member(self, cluster):
        stop_other_kubelets(cluster)
        node = cluster.kube.nodes_by_name.pop("cp-1")
        assert_refused(cluster, "cp-1", 5, "indispensable")

        cluster.kube.nodes_by_name["cp-1"] = node
        del cluster.etcd.listed[1]
        assert_refused(cluster, "cp-1", 5, "indispensable")

    def test_worker_does_not_need_a_ready_master(self, cluster):
        stop_other_kubelets(cluster)
        cluster.stop_kubelet("cp-1")

        assert cluster.remove("w-1")["retcode"] == 0

    def test_terminating_masters_do_not_count(self, cluster):
        for name in ("boot", "cp-2"):
            cluster.node(name)["metadata"].update(deletionTimestamp="now", finalizers=["a"])

        assert_refused(cluster, "cp-1", 5, "indispensable")

    def test_node_of_the_salt_master_is_kept(self, cluster):
        cluster.opts["id"] = "w-1_master"

        assert_refused(cluster, "w-1", 5, "indispensable")

    def test_node_of_the_ca_is_kept(self, cluster):
        cluster.master.pillar["metalk8s"]["ca"]["minion"] = "w-1"

        assert_refused(cluster, "w-1", 5, "indispensable")

    def test_node_with_the_key_of_the_ca_is_kept(self, cluster):
        cluster.machine("w-1").facts["authority"] = True

        assert_refused(cluster, "w-1", 5, "indispensable")

    def test_only_member_is_found_and_kept(self, cluster):
        for name, number in (("boot", 2), ("cp-2", 3)):
            del cluster.node(name)["metadata"]["labels"]["node-role.kubernetes.io/etcd"]
            del cluster.etcd.listed[number]

        assert_refused(cluster, "cp-1", 6, "quorum")

    def test_malformed_report_does_not_identify_a_host(self, cluster):
        cluster.stop_node("w-1")
        cluster.machine("w-1").facts["names"] = "w-1"

        assert_refused(cluster, "w-1", 4, "login-failed")

    def test_kubelet_cannot_claim_the_unstarted_member_of_another_node(self, cluster):
        cluster.node("w-1")["status"]["addresses"][0]["address"] = ADDRESSES["cp-1"]
        cluster.etcd.listed[1].name = ""

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.etcd.changed == []

    @pytest.mark.parametrize("leftover", ["node", "member"])
    def test_any_leftover_of_a_dead_node_needs_force(self, cluster, leftover):
        cluster.power_off("cp-1")
        del cluster.keys.known["cp-1"]
        if leftover == "node":
            del cluster.etcd.listed[1]
        else:
            del cluster.kube.nodes_by_name["cp-1"]

        assert cluster.remove("cp-1")["retcode"] == 4


class TestLiveNodeElsewhere:
    """The machine at the declared address is not the host of a node that is still running."""

    @pytest.mark.parametrize("force", [False, True])
    @pytest.mark.parametrize("services", [[], ["containerd"]])
    def test_clone_of_the_template_does_not_stand_for_the_node(self, cluster, force, services):
        own = cluster.machine("w-1")
        clone = Machine(own.address, own.machine_id, facts={"services": services})
        cluster.ssh.impostors[own.address] = clone

        assert_refused(cluster, "w-1", 5, "node-is-alive", force=force)

    def test_kubelet_that_is_not_ready_is_alive_too(self, cluster):
        cluster.power_off("w-1")
        cluster.kube.unready_kubelets.add("w-1")

        assert_refused(cluster, "w-1", 5, "node-is-alive", force=True)

    def test_clock_of_the_node_does_not_matter(self, cluster):
        cluster.power_off("w-1")
        renewals = iter(range(60))
        cluster.kube.fail = lambda request: cluster.kube.put_lease(
            "w-1", f"1960-01-01T00:00:{next(renewals, 0):02}.000000Z"
        )

        plan = cluster.remove("w-1", force=True, dry_run=True)

        assert plan["refusal_codes"] == ["node-is-alive"]

    def test_healthy_member_is_a_sign_of_life(self, cluster):
        cluster.machine("cp-1").ssh_failure = "time-out"
        cluster.stop_kubelet("cp-1")

        assert_refused(cluster, "cp-1", 5, "node-is-alive", force=True)

    def test_blank_machine_at_another_address_proves_nothing(self, cluster):
        cluster.power_off("w-1")
        cluster.pillar["nodes"]["w-1"]["address"] = "192.0.2.44"
        cluster.machines["192.0.2.44"] = Machine("192.0.2.44", cluster.machine("w-1").machine_id)

        assert_refused(cluster, "w-1", 5, "host-is-missing")

    @pytest.mark.parametrize(("ready", "seconds"), [("True", 40), ("Unknown", 20)])
    def test_kubelet_is_watched_long_enough(self, cluster, ready, seconds):
        cluster.power_off("w-1")
        cluster.stop_kubelet("w-1", ready)
        started = cluster.clock.time + 1

        assert cluster.remove("w-1", force=True)["retcode"] == 0
        assert seconds <= cluster.clock.time - started < seconds + 5

    def test_ready_node_whose_lease_was_just_deleted_is_watched(self, cluster):
        cluster.machine("w-1").ssh_failure = "time-out"
        cluster.kube.dead_kubelets.add("w-1")
        cluster.after(5, cluster.kube.dead_kubelets.clear)

        assert cluster.remove("w-1", force=True)["retcode"] == 5

    @pytest.mark.parametrize("outage_s", [8, 30])
    def test_api_outage_does_not_count_as_a_dead_kubelet(self, cluster, outage_s):
        cluster.machine("w-1").ssh_failure = "time-out"
        cluster.stop_kubelet("w-1", ready="False")
        cluster.after(1, lambda: setattr(cluster.kube, "down_until", cluster.clock.time + outage_s))
        cluster.after(outage_s + 6, lambda: cluster.kube.unready_kubelets.add("w-1"))

        plan = cluster.remove("w-1", force=True, dry_run=True)

        assert plan["refusal_codes"] == ["node-is-alive"]

    def test_node_that_never_had_a_kubelet_is_not_watched(self, cluster):
        cluster.reinstall("w-1")
        cluster.delete_node("w-1")
        cluster.call("register", "w-1")
        started = cluster.clock.time + 1

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.clock.time - started < 5


class TestChangeDuringTheRun:
    @pytest.mark.parametrize("step", ["guard", "api_server", "member"])
    def test_lost_quorum(self, cluster, step, before_step):
        before_step(step, lambda: cluster.stop("cp-2", ETCD))

        report = cluster.remove("cp-1")

        assert (report["retcode"], step_names(report)[-1]) == (6, step)
        assert len(cluster.etcd.listed) == 3
        assert cluster.machine("cp-1").modes == (["stop_api_server"] if step == "member" else [])

    @pytest.mark.parametrize("step", ["guard", "api_server"])
    def test_last_other_api_server_fails(self, cluster, step, before_step):
        before_step(step, lambda: stop_other_kubelets(cluster))

        report = cluster.remove("cp-1")

        assert (report["retcode"], step_names(report)[-1]) == (6, step)
        assert cluster.machine("cp-1").modes == []
        assert any("cordoned" in note for note in report["notes"]) == (step != "guard")

    def test_member_becomes_the_leader(self, cluster, before_step):
        cluster.etcd.led_by = 2
        before_step("member", lambda: setattr(cluster.etcd, "led_by", 1))

        assert cluster.remove("cp-1")["retcode"] == 0
        assert cluster.etcd.changed == ["move 2", "remove 1"]

    def test_member_appears_after_the_plan(self, cluster, before_step):
        member = cluster.etcd.listed.pop(1)
        cluster.etcd.led_by = 2
        before_step("drain", lambda: cluster.etcd.put(member))

        report = cluster.remove("cp-1")

        assert "member" not in [step["name"] for step in report["plan"]["steps"]]
        assert step_names(report)[-4:] == ["member", "retire", "key", "node"]
        assert cluster.is_removed("cp-1")
        assert len(cluster.nodes_with("snapshot")) == 1

    @pytest.mark.parametrize("address", ["192.0.2.1", "198.51.100.1"])
    def test_member_appears_just_before_the_wipe(self, cluster, address, before_step):
        unstarted = Member(9, address)
        before_step("retire", lambda: cluster.etcd.put(unstarted))

        report = cluster.remove("cp-1")

        assert (report["retcode"], step_names(report)[-1]) == (6, "retire")
        assert not cluster.machine("cp-1").is_wiped
        assert "cp-1" in cluster.keys.known

    def test_member_of_an_unknown_node_that_was_there_before_is_no_obstacle(self, cluster):
        cluster.etcd.put(Member(9, "x", "x"))

        assert cluster.remove("cp-1")["retcode"] == 0

    def test_node_and_key_appear_after_the_plan(self, cluster):
        node = cluster.kube.nodes_by_name.pop("w-1")
        del cluster.keys.known["w-1"]
        host = cluster.machine("w-1")
        respond = host.respond

        def register_during_reset(request):
            if request["mode"] == "reset":
                cluster.kube.nodes_by_name["w-1"] = node
                cluster.keys.known["w-1"] = ("minions_pre", "key")
            return respond(request)

        host.respond = register_during_reset

        assert step_names(cluster.remove("w-1")) == ["guard", "drain", "retire", "key", "node"]
        assert cluster.is_removed("w-1")

    def test_node_that_replaces_the_checked_one_is_not_cordoned(self, cluster, before_step):
        reads = []

        def replace_node(request):
            reads.append(request)
            if reads.count("GET /api/v1/nodes/w-1") == 2:
                cluster.node("w-1")["metadata"]["uid"] = "another"

        before_step("cordon", lambda: setattr(cluster.kube, "fail", replace_node))

        assert cluster.remove("w-1")["retcode"] == 5
        assert (is_cordoned(cluster.node("w-1")), cluster.kube.evicted) == (False, [])

    def test_pod_arrives_just_before_the_cordon(self, cluster, before_step):
        del cluster.kube.pods_by_name["web"]
        before_step("cordon", lambda: cluster.kube.put_pod(pod("late"), "w-1"))

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.kube.evicted == ["ds", "late"]

    def test_pod_is_bound_to_an_empty_node_just_after_the_cordon(self, cluster):
        del cluster.kube.pods_by_name["web"]
        sleep = cluster.clock.sleep

        def bind_pod(seconds):
            cluster.kube.put_pod(pod("late", ""), "w-1")
            sleep(seconds)

        cluster.clock.sleep = bind_pod

        assert cluster.remove("w-1")["retcode"] == 5
        assert not cluster.machine("w-1").is_wiped

    @pytest.mark.parametrize("is_cordoned_again", [False, True])
    def test_node_is_uncordoned_after_the_drain(self, cluster, before_step, is_cordoned_again):
        def uncordon():
            cluster.node("w-1")["spec"] = {"unschedulable": is_cordoned_again}
            cluster.kube.put_pod(pod("late"), "w-1")

        before_step("retire", uncordon)

        report = cluster.remove("w-1")

        expected = (0, ["ds", "late", "web"]) if is_cordoned_again else (5, ["web"])
        assert (report["retcode"], cluster.kube.evicted) == expected
        assert cluster.machine("w-1").is_wiped == is_cordoned_again

    def test_dead_node_is_cordoned_again_before_its_pods_are_released(self, cluster, before_step):
        cluster.power_off("w-1")
        cluster.cordon("w-1")
        before_step("guard", lambda: cluster.uncordon("w-1"))

        steps = step_names(cluster.remove("w-1", force=True))

        assert steps[1:3] == ["cordon", "out_of_service"]

    def test_node_that_registers_after_the_plan_is_drained(self, cluster, before_step):
        node = cluster.kube.nodes_by_name.pop("w-1")
        before_step("retire", lambda: cluster.kube.nodes_by_name.update({"w-1": node}))

        assert cluster.remove("w-1")["retcode"] == 0
        assert "web" in cluster.kube.evicted
        assert is_cordoned(node)

    @pytest.mark.parametrize("step", DESTRUCTIVE_STEPS)
    def test_metalk8s_starts_an_operation(self, cluster, step, before_step):
        changes = []

        def start_upgrade():
            cluster.master.other_runners.append(UPGRADE)
            changes.extend(cluster.changes)

        before_step(step, start_upgrade)

        assert remove_with_step(cluster, step)["retcode"] == 9
        assert cluster.changes == changes
        # Only a destructive action marks the node.
        has_acted = bool(
            select_destructive(cluster.events) or cluster.nodes_with("out-of-service changed")
        )
        node = read_journal(cluster.kube).get("cp-1")
        assert (node.unfinished is not None, node.departure is not None) == (has_acted, has_acted)

    @pytest.mark.parametrize(
        "step", ["drain", "leadership", "api_server", "member", "retire", "node"]
    )
    def test_lock_is_lost(self, cluster, step, before_step):
        cluster.kube.put_pod(pod("app"), "cp-1")
        changes = []

        def lose_lock():
            cluster.lose_lock()
            changes.extend(cluster.changes)

        before_step(step, lose_lock)

        assert cluster.remove("cp-1")["retcode"] == 9
        assert cluster.changes == changes

    def test_lock_is_lost_just_before_the_node_is_deleted(self, cluster, before_step):
        def lose_lock_while_reading_the_node(request):
            if request == "GET /api/v1/nodes/w-1":
                cluster.kube.fail = lambda request: None
                cluster.lose_lock()

        before_step("node", lambda: setattr(cluster.kube, "fail", lose_lock_while_reading_the_node))

        assert cluster.remove("w-1")["retcode"] == 9
        assert "w-1" in cluster.kube.nodes_by_name

    def test_lock_is_lost_while_the_member_waits_for_the_quorum(self, cluster, before_step):
        before_step("member", lambda: cluster.stop("cp-2", ETCD))
        cluster.after(10, lambda: (cluster.lose_lock(), cluster.start("cp-2", ETCD)))

        assert cluster.remove("cp-1")["retcode"] == 9
        assert len(cluster.etcd.listed) == 3

    def test_upgrade_starts_while_the_member_waits_for_the_quorum(self, cluster, before_step):
        before_step("member", lambda: cluster.stop("cp-2", ETCD))
        cluster.after(10, lambda: cluster.master.other_runners.append(UPGRADE))
        cluster.after(10, lambda: cluster.start("cp-2", ETCD))

        assert cluster.remove("cp-1")["retcode"] == 9
        assert len(cluster.etcd.listed) == 3

    def test_node_is_uncordoned_while_the_reset_waits_for_etcd(self, cluster, before_step):
        def uncordon():
            cluster.node("cp-1")["spec"] = {}
            cluster.kube.put_pod(pod("late"), "cp-1")
            del cluster.etcd.listed[9]

        unstarted = Member(9, "192.0.2.1")
        before_step("retire", lambda: cluster.etcd.put(unstarted))
        cluster.after(10, uncordon)

        assert cluster.remove("cp-1")["retcode"] == 0
        assert cluster.kube.evicted == ["late"]

    def test_stop_request_ends_the_wait_of_the_guard(self, cluster, before_step):
        before_step("guard", lambda: cluster.stop("cp-2", ETCD))
        cluster.after(1, cluster.request_stop)

        assert cluster.remove("cp-1")["retcode"] == 10

    @pytest.mark.parametrize("step", ["member", "key", "node"])
    def test_dead_host_starts_again(self, cluster, step, before_step):
        cluster.power_off("cp-1")
        before_step(step, lambda: cluster.kube.unready_kubelets.add("cp-1"))

        report = cluster.remove("cp-1", force=True)

        assert (report["retcode"], step_names(report)[-1]) == (5, step)
        assert error_of(report)["hint"].endswith("remove_node cp-1")
        assert "cp-1" in cluster.kube.nodes_by_name

    def test_node_of_a_dead_host_is_deleted_by_somebody_else(self, cluster, before_step):
        cluster.power_off("w-1")
        before_step("node", lambda: cluster.kube.delete_node("w-1", "uid-w-1"))

        assert cluster.remove("w-1", force=True)["retcode"] == 0

    def test_outage_of_etcd_does_not_stop_the_wipe_of_a_worker(self, cluster, before_step):
        before_step("drain", lambda: cluster.etcd.set_reachable(False))

        assert cluster.remove("w-1")["retcode"] == 0

    def test_node_is_replaced_during_its_deletion(self, cluster):
        successor = copy.deepcopy(cluster.node("w-1"))
        successor["metadata"]["uid"] = "another"

        def register_again():
            if cluster.kube.writes[-1] == "delete w-1":
                cluster.kube.nodes_by_name["w-1"] = successor

        cluster.kube.after = register_again

        assert error_of(cluster.remove("w-1"))["code"] == "node-partly-removed"
        assert cluster.kube.writes.count("delete w-1") == 1

    def test_disk_fills_up_before_the_snapshot(self, cluster):
        full = PreflightError("no space")

        with mock.patch.object(etcd_snapshot, "take_etcd_snapshot", side_effect=full):
            report = cluster.remove("cp-1")

        assert report["retcode"] == 8, "exit code 3 would claim that nothing was changed"
        assert cluster.machine("cp-1").modes == []


class TestOrphanedDeployment:
    """An expand was killed, and its orchestration is still running."""

    def leave_deployment(self, cluster, name, run="killed"):
        writer = journal.writer(cluster.kube, epoch=0, run=run)
        writer.step_started(name, "deploy")
        writer.job_started(name, "42")
        orchestration = RunnerProcess(
            ("state.orchestrate", "metalk8s.orchestrate.deploy_node"), 5, "42"
        )
        cluster.master.other_runners.append(orchestration)
        return orchestration

    def test_it_is_stopped_and_the_member_that_it_added_is_removed(self, cluster):
        member = cluster.etcd.listed.pop(1)
        cluster.etcd.led_by = 2
        self.leave_deployment(cluster, "cp-1")

        def add_member_and_die(runner):
            cluster.etcd.put(member)
            cluster.master.other_runners.remove(runner)

        with mock.patch.object(running_jobs, "kill", add_member_and_die):
            report = cluster.remove("cp-1")

        assert report["retcode"] == 0
        assert "member" in [step["name"] for step in report["plan"]["steps"]]
        assert (cluster.master.other_runners, list(cluster.etcd.listed)) == ([], [2, 3])

    def test_deployment_of_another_node_is_not_stopped_with_it(self, cluster):
        self.leave_deployment(cluster, "w-1")
        writer = journal.writer(cluster.kube, epoch=0)
        writer.step_started("cp-2", "deploy")
        writer.job_started("cp-2", "43")
        other = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.deploy_node"), 6, "43")
        cluster.master.other_runners.append(other)

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.master.other_runners == [other]

    def test_state_job_on_the_minion_is_stopped(self, cluster):
        self.leave_deployment(cluster, "w-1")
        cluster.minions.answers["w-1", "saltutil.running"] = [{"jid": "44", "fun": "state.sls"}]

        assert cluster.remove("w-1")["retcode"] == 0
        assert (["w-1"], "saltutil.kill_job", ["44"]) in cluster.minions.asked

    def test_orchestration_that_cannot_be_stopped_prevents_the_removal(self, cluster):
        self.leave_deployment(cluster, "cp-1")

        with mock.patch.object(running_jobs, "kill"):
            assert cluster.remove("cp-1")["retcode"] == 9
        assert cluster.changes == []

    def test_refused_removal_does_not_stop_it(self, cluster):
        orchestration = self.leave_deployment(cluster, "cp-1")
        cluster.stop("cp-2", ETCD)

        assert cluster.remove("cp-1")["retcode"] == 6
        assert cluster.master.other_runners == [orchestration]

    def test_dry_run_does_not_mistake_it_for_an_operation_of_metalk8s(self, cluster):
        self.leave_deployment(cluster, "cp-1")

        assert cluster.remove("cp-1", dry_run=True)["retcode"] == 0

    @pytest.mark.parametrize("state", ["declared", "undeclared", "without Node"])
    def test_deployment_of_another_member_prevents_the_removal(self, cluster, state):
        orchestration = self.leave_deployment(cluster, "cp-2")
        if state != "declared":
            del cluster.pillar["nodes"]["cp-1"]
        if state == "without Node":
            del cluster.kube.nodes_by_name["cp-1"]
            cluster.stop("cp-1", ETCD)

        force = state == "without Node"
        assert cluster.remove("cp-1", force=force, dry_run=True)["retcode"] == 9
        assert cluster.remove("cp-1", force=force)["retcode"] == 9
        assert (cluster.changes, cluster.master.other_runners) == ([], [orchestration])

    def test_deployment_of_a_member_does_not_delay_a_worker(self, cluster):
        orchestration = self.leave_deployment(cluster, "cp-2")
        assert cluster.remove("w-1", dry_run=True)["retcode"] == 0
        started = cluster.clock.time + 1

        assert cluster.remove("w-1")["retcode"] == 0
        assert cluster.clock.time - started < 5
        assert cluster.master.other_runners == [orchestration]

    def test_deployment_of_a_worker_does_not_delay_a_member(self, cluster):
        cluster.kube.nodes_by_name["w-2"] = ready_node("w-2", "node", address="192.0.2.5")
        orchestration = self.leave_deployment(cluster, "w-2")

        assert cluster.remove("cp-1", dry_run=True)["retcode"] == 0
        assert cluster.remove("cp-1")["retcode"] == 0
        assert cluster.master.other_runners == [orchestration]

    def test_dry_run_ignores_the_deployments_of_an_active_run(self, cluster):
        with acquire(cluster.context.leases(), who("a"), clock=cluster.clock) as lock:
            self.leave_deployment(cluster, "cp-2", lock.run)

            assert cluster.remove("cp-1", dry_run=True)["retcode"] == 0


def test_host_that_starts_between_two_attempts_is_not_tainted(cluster):
    cluster.power_off("w-1")

    def start_host(request):
        is_taint = request == "PATCH /api/v1/nodes/w-1" and cluster.nodes_with("cordon changed")
        if is_taint and not cluster.machine("w-1").is_on:
            cluster.power_on("w-1")
            raise ConflictError("the object has been modified", code="api-conflict")

    cluster.kube.fail = start_host

    [node] = cluster.remove("w-1", force=True)["nodes"]

    assert node["error"]["code"] == "node-is-alive"
    assert not cluster.nodes_with("out-of-service changed")

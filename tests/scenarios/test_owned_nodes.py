"""An unfinished operation owns its node, whichever command comes next."""

import pytest

from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.manifest import OUT_OF_SERVICE_TAINT
from tests.fakes.keys import FakeKeys
from tests.scenarios.test_reboots import read_journal_unseen
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.outcomes import select_ours

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S, ("cp-1", "cp-2", "w-1", "w-2"))


def interrupt_shutdown(operator, name, arguments=""):
    machine = operator.cluster.machine(name)
    machine.shutdown_s = 1000
    operator.cluster.kill_when(lambda: machine.stops_at)
    assert operator.execute(f"reboot_node {name} {arguments}").result is None


def find_advice(outcome, code):
    return next(select_ours(each["commands"]) for each in outcome.messages if each["code"] == code)


@pytest.mark.parametrize("command", ["health", "status", "plan", "expand", "expand w-1"])
def test_every_command_suggests_that_of_the_reboot(operator, cluster, command):
    interrupt_shutdown(operator, "w-1", "sls=patch drain_timeout_s=90")
    cluster.wait(1200)

    outcome = operator.run(command)

    assert outcome.exit_code == {"health": 8, "expand w-1": 5}.get(command, 0)
    assert is_cordoned(cluster.node("w-1"))
    [advice] = find_advice(outcome, "reboot-unfinished")
    assert advice == "reboot_node w-1 sls=patch drain_timeout_s=90"
    assert "expand w-1" not in outcome.advice
    assert operator.run(advice).exit_code == operator.run("health").exit_code == 0
    assert cluster.nodes_with("rebooted") == ["w-1"]


def test_health_fails_for_an_undeclared_node(operator, cluster):
    del cluster.pillar["nodes"]["w-1"]
    interrupt_shutdown(operator, "w-1")
    cluster.wait(1200)

    assert "reboot-unfinished" in operator.run("health").codes


@pytest.mark.parametrize("is_uncordoned", [False, True])
@pytest.mark.parametrize(
    "command", ["reboot_node cp-2", "remove_node cp-2", "expand cp-2 redeploy=True", "expand cp-3"]
)
def test_member_that_still_responds_counts_as_down(operator, cluster, command, is_uncordoned):
    cluster.declare("cp-3")
    interrupt_shutdown(operator, "cp-1")
    if is_uncordoned:
        cluster.uncordon("cp-1")

    outcome = operator.run(command)

    assert (outcome.exit_code, outcome.own_events) == (6, [])
    assert not [line for line in outcome.advice if "cp-1" in line and "reboot_node" not in line]
    assert is_uncordoned or "reboot_node cp-1" in outcome.advice


@pytest.mark.parametrize("arguments", ["sls=patch", "power_off=True"])
def test_member_stays_down_when_another_request_takes_it_over(operator, cluster, arguments):
    interrupt_shutdown(operator, "cp-1")
    due = cluster.clock.time + 100
    cluster.run_until_killed(f"reboot_node cp-1 {arguments}", lambda: cluster.clock.time > due)

    assert operator.run("reboot_node cp-2").exit_code == 6


@pytest.mark.parametrize("nodes", ["w-1", "'w-*'"])
def test_any_selection_waits_for_the_workloads_of_a_reboot(cluster, nodes):
    workers = {"node-role.kubernetes.io/node": ""}
    cluster.replica_sets.start("web", "w-1", "w-2", fault="no image", nodeSelector=workers)
    assert cluster.run("reboot_node w-1,w-2 drain_timeout_s=20")["retcode"] == 7

    assert cluster.run(f"reboot_node {nodes} drain_timeout_s=20")["retcode"] == 7

    assert (cluster.nodes_with("rebooted"), cluster.replica_sets.count_ready("web")) == (["w-1"], 1)


def test_reboot_that_never_took_place_can_be_called_off(operator, cluster):
    cluster.minions.answers["cp-1", "cmd.shell"] = "Access denied"
    assert operator.run("reboot_node cp-1").exit_code == 8
    cluster.uncordon("cp-1")
    cluster.wait(30)

    assert operator.run("health").exit_code == operator.run("reboot_node cp-2").exit_code == 0


def test_later_cordon_does_not_revive_a_reboot(operator, cluster):
    interrupt_shutdown(operator, "w-1")
    cluster.wait(1200)
    cluster.uncordon("w-1")
    cluster.cordon("w-1")
    assert "reboot-unfinished" not in operator.run("health").codes
    cluster.uncordon("w-1")
    cluster.run_until_killed("expand w-1 redeploy=True", lambda: is_cordoned(cluster.node("w-1")))
    operator.wait_until_idle()

    assert cluster.run("expand w-1 redeploy=True")["ok"]


def test_removal_takes_the_node_over(operator, cluster):
    interrupt_shutdown(operator, "w-1")
    cluster.wait(1200)

    assert operator.run("remove_node w-1").exit_code == operator.run("health").exit_code == 0


def test_refusal_suggests_the_removal_that_has_taken_a_reboot_over(operator, cluster):
    interrupt_shutdown(operator, "cp-1")
    cluster.kill_when(lambda: cluster.nodes_with("snapshot"))
    operator.execute("remove_node cp-1 drain_timeout_s=20")

    outcome = operator.run("reboot_node cp-2")

    assert (outcome.exit_code, "reboot_node cp-1" in outcome.advice) == (6, False)
    assert "remove_node cp-1 drain_timeout_s=20" in outcome.advice


def test_request_counts_the_nodes_that_another_one_has_done(operator, cluster):
    cluster.workloads.protect("w-2")
    nightly = "reboot_node w-1,w-2,cp-1 sls=patch drain_timeout_s=20"
    assert cluster.run(nightly)["retcode"] == 7
    cluster.repair()
    assert cluster.run("reboot_node w-2 sls=patch")["ok"]

    assert cluster.run(nightly)["patched_nodes"] == ["cp-1"]
    assert cluster.run(nightly)["patched_nodes"] == ["w-1", "w-2", "cp-1"]


def test_node_that_is_back_in_service_outlasts_its_replacement(operator, cluster):
    cluster.run_until_killed(
        "remove_node w-1", lambda: read_journal_unseen(cluster).is_dismantled("w-1")
    )
    cluster.uncordon("w-1")
    cluster.wait(120)
    cluster.opts["__cli"] = "salt-run"
    assert "to resume it" not in cluster.run("status")["text"]
    del cluster.opts["__cli"]
    cluster.declare("w-3")

    assert cluster.run("replace_node w-1 new=w-3 dry_run=True")["order"] == "add-first"


def test_replacement_stands_while_its_new_node_joins(operator, cluster):
    cluster.declare("cp-3")
    del cluster.pillar["nodes"]["cp-1"]
    cluster.kill_when(lambda: cluster.nodes_with("learner added"))
    operator.execute("replace_node cp-1 new=cp-3")
    operator.wait_until_idle()
    assert operator.run("expand cp-3").exit_code == 0

    [advice] = find_advice(operator.run("health"), "removal-unfinished")

    assert operator.run(advice).exit_code == operator.run("health").exit_code == 0
    assert len(cluster.etcd.voters) == 3


def test_host_that_was_deleted_by_hand_stays_out_after_a_forced_removal(operator, cluster):
    cluster.power_off("w-1")
    cluster.delete_node("w-1")
    assert operator.run("remove_node w-2").exit_code == 0
    FakeKeys.delete(cluster.keys, "w-1")
    cluster.kube.objects["/api/v1/namespaces/metalk8s-expand-owned/configmaps"].clear()
    assert operator.run("remove_node w-1 force=True").exit_code == 0

    assert "w-1" in operator.run("expand").left_out


def test_running_node_with_the_out_of_service_taint_fails_an_expansion(cluster):
    taint = {**OUT_OF_SERVICE_TAINT.as_dict(), "value": "nodeshutdown"}
    cluster.node("w-1")["spec"]["taints"] = [taint]

    report = cluster.run("expand w-1")

    [problem] = report["nodes"][0]["error"]["problem_details"]
    assert (report["retcode"], problem["code"]) == (8, "node-rejects-pods")

"""Lives that once violated an invariant. A seed would not reproduce them after any change."""

import mock
import pytest

from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.objects import get_labels
from tests.simulation import situations, world
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS, STANDALONE
from tests.simulation.faults import TRANSIENT, list_changes, list_faults
from tests.simulation.machines import KUBELET, MINION, Machine

pytestmark = pytest.mark.heavy


def assert_recovers(operator, command="expand"):
    operator.wait_until_idle()
    operator.reach(command)
    operator.check_cluster()


def test_master_is_demoted_beside_a_dead_member(operator, cluster):
    cluster.reinstall("cp-2")
    del cluster.pillar["nodes"]["cp-2"]
    cluster.declare_like("cp-1", "cp-1", profile="worker")
    assert_recovers(operator)


def test_deleted_master_returns_beside_a_reinstalled_one(operator, cluster):
    cluster.reinstall("cp-1", "fresh")
    cluster.delete_node("cp-2")
    assert_recovers(operator)


def test_master_is_removed_beside_a_dead_member(operator, cluster):
    cluster.reinstall("cp-1")
    for name in ("cp-1", "cp-2"):
        del cluster.pillar["nodes"][name]
    assert operator.run("remove_node cp-2").exit_code == 6
    assert_recovers(operator, "remove_node cp-2")


def test_node_takes_a_name_whose_preparation_has_begun_elsewhere(operator, cluster):
    cluster.declare("w-2")
    cluster.run_until_killed("prepare", lambda: cluster.preparations, with_jobs=True)
    cluster.declare_like("w-1", "w-2")
    assert_recovers(operator, "replace_node w-1 new=w-2")


def test_self_registered_node_is_renamed(operator, cluster):
    cluster.delete_node("w-1")
    cluster.power_on("w-1")
    cluster.declare_like("w-1", "w-2")
    assert_recovers(operator)


@pytest.mark.parametrize("has_started", [False, True])
@pytest.mark.parametrize("command", ["replace_node cp-1 new=cp-9", "remove_node cp-1"])
def test_master_dies_while_its_replacement_is_a_learner(operator, cluster, command, has_started):
    def is_learner():
        member = cluster.etcd.find(SPARE_ADDRESS)
        return member and member.learner and bool(member.name) == has_started

    cluster.declare_like("cp-1", "cp-9", address=SPARE_ADDRESS)
    cluster.behaviors["cp-9"].etcd_starts = has_started
    cluster.run_until_killed("replace_node cp-1 new=cp-9", is_learner, with_jobs=True)
    cluster.behaviors["cp-9"].etcd_starts = True
    cluster.power_off("cp-1")

    assert operator.run(f"{command} force=True").exit_code == 0
    assert_recovers(operator)


def test_health_notices_a_worker_that_is_declared_at_another_address(operator, cluster):
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    assert operator.run("health").exit_code == 8
    assert_recovers(operator, "health")


def test_master_is_added_beside_a_dead_member_without_a_node(operator, cluster):
    cluster.add("cp-3")
    cluster.reinstall("cp-2")
    cluster.delete_node("cp-2")
    del cluster.pillar["nodes"]["cp-2"]
    cluster.declare("cp-4")
    assert operator.run("expand").exit_code == 3
    assert_recovers(operator)


@pytest.mark.parametrize("change", [{"profile": "worker"}, {"address": SPARE_ADDRESS}])
@pytest.mark.parametrize("new", ["cp-1", "cp-9"])
def test_master_stays_in_the_proxies_while_its_replacement_is_only_declared(
    operator, cluster, change, new
):
    cluster.declare_like("cp-1", new, **change)
    cluster.declare("w-2")
    assert_recovers(operator, "expand w-2")
    assert_recovers(operator, f"replace_node cp-1 new={new}")


def test_proxy_of_a_deleted_node_is_updated_once_it_returns(operator, cluster):
    cluster.delete_node("w-1")
    del cluster.pillar["nodes"]["w-1"]
    cluster.add("cp-3")
    cluster.power_on("w-1")
    assert_recovers(operator)


@pytest.mark.parametrize("command", ["register", "expand"])
@pytest.mark.parametrize("has_restarted", [False, True])
def test_proxy_of_a_deleted_node_is_updated_after_its_registration(
    operator, cluster, command, has_restarted
):
    def is_registered():
        return VERSION_LABEL in get_labels(cluster.kube.nodes_by_name.get("w-1", {}))

    cluster.delete_node("w-1")
    cluster.declare("cp-3")
    assert operator.run("expand cp-3").exit_code == 0
    if has_restarted:
        cluster.power_on("w-1")
    if command == "register":
        assert operator.run("register w-1").exit_code == 0
    else:
        cluster.run_until_killed("expand w-1", is_registered, with_jobs=True)
    assert_recovers(operator)


def test_health_notices_that_another_host_was_prepared(operator, cluster):
    cluster.declare("w-2")
    operator.reach("prepare")
    cluster.declare_like("w-2", "w-2", address=SPARE_ADDRESS)
    assert operator.run("health").exit_code == 8
    assert_recovers(operator)


def test_deleted_master_is_not_registered_as_a_worker(operator, cluster):
    situations.demote_deleted_master(cluster)
    outcome = operator.run("register cp-1")
    assert (outcome.exit_code, outcome.events) == (5, [])
    assert_recovers(operator, "register cp-1")


def test_prepared_host_is_reinstalled(operator, cluster):
    cluster.declare("w-2")
    operator.reach("prepare")
    address = cluster.addresses["w-2"]
    cluster.machines[address] = Machine(address, "fresh")
    assert operator.run("health").result["prepared"] == ["w-2"]
    assert_recovers(operator)


def test_unfinished_master_of_a_killed_run_does_not_fail_another_node(operator, cluster):
    cluster.declare("cp-3", etcd_starts=False, install_s=20)
    cluster.run_until_killed("expand", lambda: cluster.deployments)
    cluster.declare("w-2", install_s=60)
    assert operator.run("expand w-2").exit_code == 0


def test_master_of_a_killed_run_is_no_longer_declared(operator, cluster):
    cluster.declare("cp-3", etcd_starts=False)
    cluster.run_until_killed("expand", lambda: cluster.deployments)
    del cluster.pillar["nodes"]["cp-3"]
    cluster.declare("w-2")
    assert_recovers(operator)


@pytest.mark.parametrize("is_declared", [True, False])
def test_learner_of_an_edited_entry_does_not_block_a_removal(operator, cluster, is_declared):
    cluster.declare("cp-3", etcd_starts=False)
    cluster.run_until_killed("expand", lambda: cluster.member("cp-3"), with_jobs=True)
    cluster.declare_like("cp-3", "cp-3", profile="worker")
    if not is_declared:
        del cluster.pillar["nodes"]["cp-3"]
    operator.wait_until_idle()
    assert operator.run("remove_node cp-2").exit_code == 0
    assert [member.name for member in cluster.etcd.listed.values()] == ["boot", "cp-1"]


def test_run_fails_while_a_leftover_learner_cannot_be_removed(operator, cluster):
    cluster.declare("cp-3", etcd_starts=False)
    cluster.run_until_killed("expand", lambda: cluster.member("cp-3"), with_jobs=True)
    del cluster.pillar["nodes"]["cp-3"]
    operator.wait_until_idle()
    with mock.patch.object(type(cluster.etcd), "_remove", side_effect=ConflictError("rejected")):
        assert operator.run("expand").exit_code != 0
    assert operator.run("expand").exit_code == 0
    assert cluster.member("cp-3") is None


@pytest.mark.parametrize("command", ["expand cp-4", "remove_node cp-2"])
def test_standalone_learner_is_not_promoted_by_a_run_for_another_node(tmp_path, command):
    def has_started():
        member = cluster.member("cp-3")
        return member and member.learner and member.name

    operator = situations.create_operator(tmp_path, STANDALONE)
    cluster = operator.cluster
    cluster.declare("cp-3")
    cluster.run_until_killed("expand", has_started, with_jobs=True)
    cluster.declare("cp-4")
    operator.wait_until_idle()
    assert operator.run(command).exit_code == 0
    assert cluster.member("cp-3") is None
    assert_recovers(operator)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["kept", "demoted", "moved", "deleted"])
@pytest.mark.parametrize("node", ["kept", "deleted"])
@pytest.mark.parametrize("voter", ["healthy", "reinstalled"])
@pytest.mark.parametrize("new", ["w-2", "cp-4"])
def test_leftover_learner_has_a_way_out(operator, cluster, entry, node, voter, new):
    cluster.declare("cp-3")
    cluster.run_until_killed("expand", lambda: cluster.member("cp-3"), with_jobs=True)
    if entry == "deleted":
        del cluster.pillar["nodes"]["cp-3"]
    elif entry == "demoted":
        cluster.declare_like("cp-3", "cp-3", profile="worker")
    elif entry == "moved":
        cluster.declare_like("cp-3", "cp-3", address=SPARE_ADDRESS)
    if node == "deleted":
        cluster.delete_node("cp-3")
    if voter == "reinstalled":
        cluster.reinstall("cp-2")
    cluster.declare(new)
    assert_recovers(operator)


def test_node_is_replaced_after_another_host_was_registered_for_it(operator, cluster):
    old = cluster.machine("w-1")
    cluster.power_off("w-1")
    cluster.declare_like("w-1", "w-1", address="192.0.2.99")
    assert operator.run("register w-1").exit_code == 0
    cluster.power_on("w-1")
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    assert_recovers(operator, "replace_node w-1")
    assert not old.installed


@pytest.mark.parametrize("name", ["w-1", "cp-1"])
def test_name_is_not_reused_until_its_old_host_is_wiped(operator, cluster, name):
    old = cluster.machine(name)
    cluster.run_until_killed(f"remove_node {name}", lambda: name not in cluster.keys.known)
    cluster.delete_node(name)
    cluster.declare_like(name, name, address=SPARE_ADDRESS)
    operator.wait_until_idle()
    assert operator.run("expand").left_out == {name}
    assert operator.run(f"expand {name}").exit_code == 5
    assert operator.run(f"register {name}").exit_code == 5
    assert_recovers(operator, f"expand {name}")
    assert "wiped" in old.history


def test_voter_of_a_forgotten_node_does_not_block_another_removal(operator, cluster):
    cluster.declare("cp-3")
    operator.reach("register cp-3")
    cluster.machine("cp-3").is_on = False
    cluster.delete_node("cp-1")
    del cluster.pillar["nodes"]["cp-1"]
    assert operator.run("remove_node cp-3 force=True").exit_code == 0
    assert cluster.member("cp-1")


def test_blank_host_is_not_taken_for_that_of_a_deleted_node(operator, cluster):
    cluster.delete_node("w-1")
    cluster.stop("w-1", MINION)
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)
    outcome = operator.run("remove_node w-1")
    assert (outcome.exit_code, outcome.events) == (5, [])


def test_voter_of_a_deleted_node_is_removed_although_its_address_is_reused(operator, cluster):
    cluster.reinstall("cp-1")
    cluster.delete_node("cp-1")
    cluster.declare_like("cp-1", "cp-3")
    assert operator.run("remove_node cp-1 force=True").exit_code == 0
    assert cluster.member("cp-1") is None
    assert_recovers(operator)


def test_voter_of_a_deleted_node_stays_if_another_name_is_removed(operator, cluster):
    cluster.reinstall("cp-1")
    cluster.delete_node("cp-1")
    cluster.declare("cp-4")
    cluster.declare_like("cp-1", "cp-3")
    operator.run("remove_node cp-3")
    assert "cp-1" in [member.name for member in cluster.etcd.voters]
    assert_recovers(operator)


@pytest.mark.parametrize("is_reinstalled", [False, True])
def test_worker_does_not_join_at_the_address_of_a_voter(operator, cluster, is_reinstalled):
    if is_reinstalled:
        cluster.reinstall("cp-1")
    cluster.delete_node("cp-1")
    cluster.declare_like("cp-1", "w-2", profile="worker")
    assert operator.run("expand").exit_code == 5
    assert_recovers(operator)
    assert [member.name for member in cluster.etcd.listed.values()] == ["boot", "cp-2"]


def test_master_that_only_its_member_shows_leaves_the_proxies(operator, cluster):
    cluster.reinstall("cp-1", "fresh")
    del cluster.pillar["nodes"]["cp-1"]
    cluster.delete_node("cp-1")

    assert operator.run("remove_node cp-1 force=True").exit_code == 0

    assert cluster.addresses["cp-1"] not in cluster.machine("w-1").proxy


def test_wrong_kubelet_of_a_cordoned_node_is_not_taken_for_an_upgrade(operator, cluster):
    cluster.cordon("w-1")
    cluster.machine("w-1").locked_version = "v0"
    operator.run("expand w-1 redeploy=True")
    cluster.repair()

    assert operator.run("expand w-1 redeploy=True").exit_code == 0


def test_host_returns_just_before_its_last_pod_is_released(operator, cluster):
    command = situations.remove_dead_worker_whose_pod_cannot_be_deleted(cluster)
    address = cluster.addresses["w-1"]
    cluster.when(
        lambda: cluster.nodes_with("pod evicted"),
        lambda: world.apply(cluster, world.PORTS_RETURN, address),
    )

    assert "node-is-alive" in operator.execute(command).codes
    assert "w-1" in cluster.kube.nodes_by_name


def test_removed_host_returns_before_its_successor_is_registered(operator, cluster):
    old_machine = cluster.machine("cp-1")
    command = situations.SITUATIONS["replace_dead_master"](cluster)
    cluster.run_until_killed(command, lambda: cluster.nodes_with("node deleted"), with_jobs=True)
    cluster.boot_removed(old_machine)
    operator.wait_until_idle()

    for observer in ("health", "status"):
        assert "remove_node cp-1" not in operator.run(observer).advice
    refusal = operator.run(command)
    assert refusal.exit_code
    assert operator.follow_advice(refusal, is_repaired=True)[-1].exit_code == 0
    assert cluster.machine("cp-1").address == SPARE_ADDRESS


def test_key_of_a_returned_host_is_in_the_way_of_its_successor(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S)
    cluster = operator.cluster
    old_machine = cluster.machine("cp-1")
    command = situations.SITUATIONS["replace_dead_master"](cluster)
    cluster.when(
        lambda: cluster.nodes_with("preparation started"), lambda: cluster.keys.receive(old_machine)
    )
    assert operator.execute(command).exit_code == 8

    [error] = operator.run(command).errors
    [problem] = error["problem_details"]
    assert problem["commands"] == ["salt-key --delete cp-1"]
    assert_recovers(operator, command)


def test_replacement_does_not_advise_repairing_the_minion_of_its_old_node(operator, cluster):
    cluster.stop("cp-1", MINION)
    cluster.workloads.protect("cp-1")
    cluster.declare("cp-9")

    assert operator.run("replace_node cp-1 new=cp-9 drain_timeout_s=20").exit_code == 7


def test_master_is_removed_beside_a_master_without_a_minion_key(operator, cluster):
    cluster.add("cp-3")
    cluster.keys.delete("cp-1")
    cluster.forget_events()

    assert operator.run("remove_node cp-2").exit_code == 0


def test_one_failed_request_hides_no_loss(operator, cluster):
    cluster.replica_sets.start("shop", "w-1", fault="rejected")

    def choose_fault(positions):
        faults = list_faults(positions)
        trial = "POST /api/v1/namespaces/ns/pods"
        return next(f for f in faults if f.kind in TRANSIENT and positions[f.position][0] == trial)

    outcome = operator.run("remove_node w-1", choose_fault)

    assert (outcome.exit_code, bool(outcome.fault), outcome.events) == (5, True, [])


def test_removal_does_not_cordon_a_node_that_was_created_after_its_plan(operator, cluster):
    def choose_fault(positions):
        change = (world.NODE_RECREATED, cluster.addresses["w-1"])
        faults = [f for f in list_changes(positions) if (f.kind, f.target) == change]
        # The last two requests are those of the cordon itself.
        return faults[-3]

    outcome = operator.run("remove_node w-1", choose_fault)

    assert (outcome.errors[0]["code"], outcome.events) == ("node-deleted", [])
    assert operator.run("remove_node w-1").exit_code == 0


def test_health_notices_a_kubelet_that_has_only_just_stopped(operator, cluster):
    cluster.stop("cp-1", KUBELET)

    assert operator.run("health").exit_code == 8


def test_reboot_is_new_once_another_has_finished_its_nodes(operator, cluster):
    cluster.machine("cp-2").inhibited_until = float("inf")
    assert operator.run("reboot_node cp-1,cp-2").exit_code != 0
    cluster.machine("cp-2").inhibited_until = 0
    assert operator.run("reboot_node cp-2 sls=patch").exit_code == 0

    assert operator.run("reboot_node cp-1,cp-2").exit_code == 0
    assert cluster.machine("cp-1").boots == 2


def test_approved_wait_suggests_a_redeployment_without_its_digest(operator, cluster):
    cluster.stop_kubelet("w-1")
    digest = cluster.plan("w-1")["digest"][:12]

    outcome = operator.run(f"expand w-1 plan={digest}")

    assert outcome.exit_code == 8
    assert any(each.endswith("redeploy=True") for each in outcome.errors[0]["commands"])

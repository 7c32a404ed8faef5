"""Every command judges a node by all that exists of it, and not by its Node alone."""

import pytest

from tests.simulation.cluster import SPARE_ADDRESS

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("registers_itself", [False, True])
@pytest.mark.parametrize("node_roles", [["master", "etcd"], ["master"]])
def test_master_whose_node_was_deleted_is_no_worker(metalk8s, node_roles, registers_itself):
    metalk8s.add("cp-1", "cp-2")
    metalk8s.install("w-1", *node_roles)
    metalk8s.delete_node("w-1")
    if registers_itself:
        metalk8s.power_on("w-1")
    metalk8s.declare("w-1")

    assert metalk8s.expand()["retcode"] in (3, 5)
    assert metalk8s.changes == []
    assert metalk8s.replace("w-1")["retcode"] == 0
    assert metalk8s.machine("w-1").history == ["wiped", "installed"]


@pytest.mark.parametrize("command", ["remove_node w-1", "replace_node w-1 new=w-2"])
def test_command_fails_until_its_wipe_is_finished(metalk8s, command):
    metalk8s.add("w-1", "w-2")
    metalk8s.delete_node("w-1")
    machine = metalk8s.machine("w-1")
    machine.failed = ["the kubelet does not stop"]
    assert metalk8s.run(command)["retcode"] == 8

    machine.failed, machine.ssh_failure = [], "time-out"
    assert metalk8s.run(command)["retcode"] == 4

    machine.ssh_failure = None
    assert (metalk8s.run(command)["retcode"], machine.is_wiped) == (0, True)


def test_removal_plan_omits_roles_that_are_only_declared(metalk8s):
    metalk8s.add("w-1")
    metalk8s.declare_like("w-1", "w-1", profile="control-plane-worker")
    assert metalk8s.remove("w-1", dry_run=True)["roles"] == ["node"]


@pytest.mark.parametrize("new", ["cp-1", "cp-9"])
def test_removal_finishes_the_wipe_of_a_host_that_is_no_longer_declared(metalk8s, new):
    metalk8s.add("cp-1", "cp-2")
    metalk8s.delete_node("cp-1")
    old = metalk8s.machine("cp-1")
    metalk8s.declare_like("cp-1", new, address=SPARE_ADDRESS)
    metalk8s.when(lambda: metalk8s.nodes_with("key deleted"), lambda: old.failed.append("busy"))
    assert metalk8s.replace("cp-1", new=new)["retcode"] == 8

    old.failed.clear()
    assert (metalk8s.remove("cp-1")["retcode"], old.is_wiped) == (0, True)


def test_learner_that_no_run_has_added_is_left_alone(metalk8s):
    metalk8s.add("cp-1", "cp-2", "w-1")
    learner = metalk8s.etcd.add(metalk8s.addresses["w-1"])
    assert metalk8s.remove("cp-1")["retcode"] == 6
    assert learner.id in metalk8s.etcd.listed

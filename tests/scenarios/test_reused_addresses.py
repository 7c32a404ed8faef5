"""A dead master keeps its etcd member when another node takes its address."""

import pytest

from metalk8s_expand.platform.salt.keys import ACCEPTED
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.machines import ETCD, Machine

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    return situations.create_operator(tmp_path, METALK8S)


def reuse_address_of_dead_master(cluster):
    address = cluster.addresses["cp-1"]
    cluster.power_off("cp-1")
    cluster.delete_node("cp-1")
    del cluster.pillar["nodes"]["cp-1"]
    cluster.machines[address] = Machine(address, "new")
    cluster.addresses["w-2"] = address
    cluster.add_by_hand("w-2", "node", user="root")
    cluster.forget_events()


@pytest.mark.parametrize("has_key", [True, False])
def test_dead_voter_leaves_although_a_worker_has_its_address(operator, cluster, has_key):
    reuse_address_of_dead_master(cluster)
    if not has_key:
        del cluster.keys.known["cp-1"]
    [advice] = [line for line in operator.execute("health").advice if operator.may_follow(line)]
    assert len(operator.reach(advice)) <= 3
    assert (cluster.is_removed("cp-1"), cluster.machine("w-2").requests) == (True, [])
    assert operator.execute("health").exit_code == 0


def test_worker_does_not_own_the_dead_voter_at_its_address(cluster):
    reuse_address_of_dead_master(cluster)
    assert cluster.remove("w-2", dry_run=True)["roles"] == ["node"]


def test_replacement_finds_the_dead_voter_too(cluster):
    reuse_address_of_dead_master(cluster)
    cluster.declare("cp-9")
    assert cluster.replace("cp-1", new="cp-9", force=True)["replaced"] == "cp-1"
    assert cluster.is_removed("cp-1")


@pytest.mark.parametrize("state", ["healthy", "etcd is down", "off"])
def test_master_owns_the_member_at_its_address_under_any_name(cluster, state):
    cluster.member("cp-1").name = "cp-7"
    cluster.keys.known["cp-7"] = (ACCEPTED, "an old key")
    if state == "off":
        cluster.power_off("cp-1")
    elif state == "etcd is down":
        cluster.stop("cp-1", ETCD)
    assert cluster.remove("cp-1" if state == "off" else "cp-7", force=True)["ok"]
    assert bool(cluster.member("cp-1")) == (state != "off")


def test_reinstalled_master_is_not_deployed_into_its_dead_voter(cluster):
    cluster.reinstall("cp-1")
    cluster.delete_node("cp-1")
    del cluster.keys.known["cp-1"]
    [problem] = cluster.expand("cp-1")["error"]["problem_details"]
    assert cluster.deployments == []
    assert cluster.run(problem["commands"][0])["ok"]

"""A dead master keeps its etcd member when another node takes its address."""

import pytest

from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.machines import Machine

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

"""The removal within ``replace_node`` needs the same evidence about a host as ``remove_node``."""

import pytest

from tests.simulation.cluster import SPARE_ADDRESS
from tests.unit.metalk8s_expand.operations.replacement.scenarios import create_cluster


@pytest.fixture
def cluster(tmp_path, simulation):
    return create_cluster(tmp_path)


@pytest.mark.heavy
def test_clone_at_the_declared_address_is_not_wiped(cluster):
    cluster.declare("w-9")
    cluster.machines[SPARE_ADDRESS].facts = {**cluster.machine("w-1").inspect(), "master_key": ""}
    cluster.pillar["nodes"]["w-1"]["address"] = SPARE_ADDRESS
    before = cluster.changes

    assert cluster.replace("w-1", new="w-9")["error"]["code"] == "plan-rejected"
    assert cluster.changes == before


def test_advice_for_an_unreachable_old_host_ends_in_its_replacement(cluster):
    old = cluster.machine("w-1")
    address = cluster.pillar["nodes"]["w-1"]["address"]
    cluster.machines["192.0.2.51"] = cluster.machines.pop(address)
    old.facts["addresses"] = [address, "192.0.2.51"]
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    [problem] = cluster.replace("w-1")["error"]["problem_details"]
    cluster.declare_like("w-1", "w-1", address="192.0.2.51")
    assert cluster.run(*problem["commands"])["retcode"] == 0
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    assert cluster.replace("w-1")["retcode"] == 0
    assert (old.is_wiped, cluster.machines[SPARE_ADDRESS].name) == (True, "w-1")

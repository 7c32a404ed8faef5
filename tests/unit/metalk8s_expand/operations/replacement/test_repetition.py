"""Test that repeating ``replace_node`` finishes the replacement, and never removes it."""

import pytest

from tests.simulation.cluster import SPARE_ADDRESS
from tests.unit.metalk8s_expand.operations.replacement.scenarios import SCENARIOS

pytestmark = pytest.mark.heavy

# etcd's voters and the failures that it tolerates, at the start and after each half.
STAGES = {
    "live master, new name and address": [(3, 1), (4, 1), (3, 1)],
    "live master, new address": [(3, 1), (2, 0), (3, 1)],
    "reinstalled master, new name": [(3, 0), (2, 0), (3, 1)],
    "master becomes a worker": [(3, 1), (2, 0), (2, 0)],
    "live worker, new name and address": [(3, 1), (3, 1), (3, 1)],
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_node_is_replaced_once(cluster, name):
    scenario = SCENARIOS[name]
    old_machine = cluster.machine(scenario.old)
    command = scenario.set_up(cluster)
    before = cluster.changes

    plan = cluster.run(f"{command} dry_run=True")
    assert plan["retcode"] == 0, plan.get("error") or plan["refusal"]
    assert plan["order"] == scenario.order
    assert cluster.changes == before
    if name in STAGES:
        stages = [(each["etcd"]["voters"], each["etcd"]["failures"]) for each in plan["stages"]]
        assert (stages, plan["expansion"]["pending_work"]) == (STAGES[name], {})

    report = cluster.run(f"{command} plan={plan['digest']}")
    assert report["retcode"] == 0, report.get("error") or report["notes"]
    assert (report["replaced"], report["command"]) == (scenario.old, command)
    ran = [("remove" if "guard" in node["planned_steps"] else "add") for node in report["nodes"]]
    assert ran == [stage["action"] for stage in plan["stages"][1:]]
    scenario.check(cluster, old_machine)

    after = cluster.changes
    repeated = cluster.run(command)
    assert (repeated["retcode"], repeated["unchanged"]) == (0, True)
    assert "replaced" not in repeated
    assert cluster.changes == after


def test_failed_wipe_is_finished_although_the_old_entry_has_another_address(cluster):
    old_machine = cluster.machine("w-1")
    cluster.delete_node("w-1")
    cluster.declare("w-9")
    old_machine.failed = ["cannot stop the kubelet"]
    assert cluster.replace("w-1", new="w-9")["retcode"] == 8
    old_machine.failed = []
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    assert cluster.replace("w-1", new="w-9")["retcode"] == 0
    assert old_machine.is_wiped

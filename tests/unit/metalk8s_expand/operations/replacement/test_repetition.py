"""Test that repeating ``replace_node`` finishes the replacement, and never removes it."""

import itertools
from contextlib import ExitStack

import pytest

from tests.unit.metalk8s_expand.operations.replacement.scenarios import SCENARIOS, create_cluster

pytestmark = pytest.mark.heavy

# In these, the old and the new node are hardest to tell apart.
ALWAYS_KILLED = ("reimaged master", "live master, new name")


@pytest.mark.parametrize("name", SCENARIOS)
def test_node_is_replaced_once(cluster, name):
    scenario = SCENARIOS[name]
    old_machine = cluster.machine(scenario.old)
    command = scenario.prepare(cluster)
    before = cluster.read_state()

    plan = cluster.run(f"{command} dry_run=True")
    assert plan["retcode"] == 0, plan.get("error") or plan["refusal"]
    assert plan["order"] == scenario.order
    assert cluster.read_state() == before

    report = cluster.run(f"{command} plan={plan['digest']}")
    assert report["retcode"] == 0, report.get("error") or report["notes"]
    assert (report["replaced"], report["command"]) == (scenario.old, command)
    ran = [("remove" if "guard" in node["planned_steps"] else "add") for node in report["nodes"]]
    assert ran == [stage["action"] for stage in plan["stages"][1:]]
    scenario.check(cluster, old_machine)

    after = cluster.read_state()
    repeated = cluster.run(command)
    assert (repeated["retcode"], repeated["unchanged"]) == (0, True)
    assert "replaced" not in repeated
    assert cluster.read_state() == after


@pytest.mark.slow
@pytest.mark.no_cover
@pytest.mark.parametrize(
    "with_jobs",
    [pytest.param(False, id="runner"), pytest.param(True, marks=pytest.mark.full, id="jobs")],
)
@pytest.mark.parametrize(
    "name",
    [
        name if name in ALWAYS_KILLED else pytest.param(name, marks=pytest.mark.full)
        for name in SCENARIOS
    ],
)
def test_run_that_is_killed_after_any_change_is_resumed(tmp_path, name, with_jobs):
    """A change is a write to the API, the journal, etcd, the keys or a host, or a new job."""
    scenario = SCENARIOS[name]
    for changes in itertools.count(1):
        with ExitStack() as patches:
            cluster = create_cluster(tmp_path / str(changes), patches)
            old_machine = cluster.machine(scenario.old)
            old_member = cluster.member(scenario.old)
            command = scenario.prepare(cluster)
            if not cluster.run_until_killed(command, changes, with_jobs):
                break
            voters = {member.id for member in cluster.etcd.members() if member.name}

            report = cluster.run(command)

            assert report["retcode"] == 0, (changes, report.get("error") or report["notes"])
            scenario.check(cluster, old_machine)
            deletions = [write for write in cluster.kube.writes if write.startswith("delete ")]
            assert deletions == [f"delete {scenario.old}"]
            assert voters - cluster.etcd.listed.keys() <= {old_member and old_member.id}
    assert changes > 15, "the changes of the run are no longer counted"

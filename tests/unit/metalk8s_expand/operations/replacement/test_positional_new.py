"""Two names after ``replace_node`` may be meant as two nodes to replace."""

import pytest

from tests.simulation.cluster import PREFIX

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(metalk8s):
    metalk8s.add("cp-1", "cp-2", "w-1", "w-2")
    return metalk8s


@pytest.mark.parametrize(
    ("old", "has_node", "options"),
    [("w-2", True, ""), ("cp-1", True, " dry_run=True"), ("cp-1", False, "")],
)
def test_existing_node_only_replaces_another_by_name(cluster, old, has_node, options):
    if not has_node:
        cluster.delete_node(old)
        cluster.forget_events()

    error = cluster.run(f"replace_node {old} w-1{options}")["error"]

    assert (error["code"], cluster.events) == ("invalid-argument", [])
    named = f"replace_node {old} new=w-1{options}"
    assert error["commands"] == [PREFIX + named]
    assert cluster.run(named)["retcode"] == 0


def test_new_node_may_be_positional_even_to_resume(cluster):
    cluster.declare("w-9")
    command = "replace_node cp-1 w-9 wait_s=90"
    cluster.run_until_killed(command, lambda: cluster.nodes_with("voter removed"))

    assert cluster.run(command)["replaced"] == "cp-1"

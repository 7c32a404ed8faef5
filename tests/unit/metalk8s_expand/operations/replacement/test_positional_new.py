"""Two names after ``replace_node`` may be meant as two nodes to replace."""

import pytest

from tests.simulation.cluster import PREFIX

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(metalk8s):
    metalk8s.add("cp-1", "cp-2", "w-1")
    return metalk8s


@pytest.mark.parametrize("has_node", [True, False])
@pytest.mark.parametrize("options", ["", " dry_run=True"])
def test_existing_worker_only_replaces_a_master_by_name(cluster, options, has_node):
    if not has_node:
        cluster.delete_node("cp-1")
        cluster.forget_events()

    error = cluster.run(f"replace_node cp-1 w-1{options}")["error"]

    assert (error["code"], cluster.changes) == ("invalid-argument", [])
    named = f"replace_node cp-1 new=w-1{options}"
    assert error["commands"] == [PREFIX + named]
    assert cluster.run(named)["retcode"] == 0


@pytest.mark.parametrize("names", ["cp-1 cp-2", "w-1 cp-1", "w-1 w-2"])
def test_two_working_nodes_are_refused_whatever_their_roles(cluster, names):
    cluster.add("w-2")
    error = cluster.run(f"replace_node {names}")["error"]
    assert (error["code"], cluster.events) == ("invalid-argument", [])


@pytest.mark.parametrize("new", ["cp-9", "w-9"])
def test_new_node_may_be_positional_even_to_resume(cluster, new):
    cluster.declare(new)
    command = f"replace_node cp-1 {new} wait_s=90"
    cluster.run_until_killed(command, lambda: cluster.nodes_with("voter removed"))

    assert cluster.run(command)["replaced"] == "cp-1"

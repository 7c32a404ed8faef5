"""Repeating a command finishes the plan that was approved, and does nothing else."""

import re

import pytest

from metalk8s_expand.platform.errors import ConflictError
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, PREFIX

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(tmp_path):
    return situations.create_operator(tmp_path, METALK8S).cluster


def approve(cluster, preview):
    """Return the command that a preview prints."""
    cluster.opts["__cli"] = "salt-run"
    text = cluster.run(preview)["text"]
    del cluster.opts["__cli"]
    return re.search(rf"To apply it:\s+({PREFIX}.*)", text)[1]


def interrupt(cluster, command, kind, node, how="kill"):
    """End a run after an event, and return the command that its report suggests."""

    def has_happened():
        return node in cluster.nodes_with(kind)

    if how == "kill":
        cluster.run_until_killed(command, has_happened)
    else:
        cluster.when(has_happened, cluster.request_stop)
        assert cluster.run(command)["retcode"] != 0
    cluster.wait(120)
    return cluster.call("report")["command"]


def assert_not_approved(cluster, command):
    cluster.forget_events()
    error = cluster.run(command)["error"]
    assert (error["code"], error["retcode"]) == ("plan-changed", ConflictError.retcode)
    assert cluster.events == []


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_interrupted_expansion_is_finished_without_other_declared_nodes(cluster, how):
    cluster.declare("w-2", "w-3", "cp-3")
    command = approve(cluster, "plan w-2,w-3 max_parallel=1")
    assert "w-2,w-3 max_parallel=1" in command

    assert interrupt(cluster, command, "node created", "w-3", how) == command
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-3")) == 1
    assert cluster.is_removed("cp-3")
    assert_not_approved(cluster, command)


@pytest.mark.parametrize(
    ("change", "argument"),
    [
        (lambda cluster: cluster.declare("cp-3"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-3"].update(profile="control-plane"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-3"].update(address="192.0.2.250"), ""),
        (lambda cluster: cluster.pillar["nodes"]["w-2"].update(labels={"a": "b"}), ""),
        (lambda cluster: None, " nodes=w-2,w-3 redeploy=True"),
    ],
)
def test_begun_plan_approves_nothing_more(cluster, change, argument):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan max_parallel=1")
    interrupt(cluster, command, "node created", "w-3")
    change(cluster)
    assert_not_approved(cluster, command + argument)


def test_remainder_is_not_approved_unless_a_run_had_the_digest(cluster):
    cluster.declare("w-2", "w-3")
    command = approve(cluster, "plan w-2,w-3")
    assert cluster.expand("w-2")["retcode"] == 0
    assert_not_approved(cluster, command)


@pytest.mark.parametrize(
    ("preview", "kind", "node"),
    [
        ("remove_node cp-1", "voter removed", "cp-1"),
        ("replace_node cp-1 new=cp-3", "learner added", "cp-3"),
        ("replace_node w-1 new=w-2", "wiped", "w-1"),
    ],
)
def test_interrupted_removal_or_replacement_is_finished(cluster, preview, kind, node):
    cluster.declare("cp-3", "w-2")
    command = approve(cluster, f"{preview} dry_run=True")
    assert " plan=" in command
    assert interrupt(cluster, command, kind, node) == command
    assert cluster.run(command)["retcode"] == 0


def test_interrupted_preparation_is_finished(cluster):
    cluster.declare("w-2", "w-3", "w-4")
    command = approve(cluster, "prepare w-2,w-3 max_parallel=1 dry_run=True")
    cluster.run_until_killed(command, lambda: len(cluster.preparations) == 2)
    cluster.wait(120)
    assert cluster.run(command)["prepared"] == ["w-2", "w-3"]


def test_approval_outlasts_other_previews(cluster):
    cluster.declare("w-2", "w-3")
    digest = cluster.plan("w-2")["digest"]
    for count in range(12):
        cluster.plan("w-3", max_parallel=count + 1)
    assert cluster.expand(plan=digest)["retcode"] == 0
    assert cluster.is_removed("w-3")


def test_redeployment_that_was_stopped_before_its_verification_is_not_repeated(cluster):
    command = interrupt(cluster, "expand w-1 redeploy=True", "job ended", "w-1", "stop")
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 1
    assert not cluster.node("w-1")["spec"].get("unschedulable")


@pytest.mark.parametrize("how", ["kill", "stop"])
@pytest.mark.parametrize("is_approved", [False, True])
def test_repeated_redeployment_skips_the_finished_node(cluster, how, is_approved):
    cluster.add("w-2")
    arguments = "w-1,w-2 max_parallel=1 redeploy=True"
    command = approve(cluster, f"plan {arguments}") if is_approved else f"expand {arguments}"
    interrupt(cluster, command, "job ended", "w-2", how)
    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 1

    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments_of("w-1")) == 2

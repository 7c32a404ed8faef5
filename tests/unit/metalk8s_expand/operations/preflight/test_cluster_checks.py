"""An unhealthy, busy or partly upgraded cluster is rejected, unless the run may repair it."""

from dataclasses import replace

import mock
import pytest

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.operations.preflight import cluster_checks
from metalk8s_expand.platform.errors import LockedError
from metalk8s_expand.platform.salt import running_jobs
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests.fakes.cluster import FakeCluster
from tests.fakes.etcd_members import FakeEtcd, dead_etcd, voter
from tests.fakes.kube import FakeKube

WORKER = NodeSpec("w-1", "2.0", ("node",), (), address="192.0.2.9")
FIFTH = NodeSpec("e-5", "2.0", ("etcd",), (), address="192.0.2.5")
SIXTH = replace(FIFTH, name="e-6", address="192.0.2.6")
SETTINGS = Settings(nodes={node.name: node for node in (WORKER, FIFTH, SIXTH)})
DOWN = {"healthy": False, "error": "no answer"}
BOOT = voter(1, name="boot")
UPGRADE = "metalk8s.orchestrate.upgrade"
CHILD = ("ProcessFunc(x,", "fun=state.orchestrate", "jid=1)")


def node(name, version, role="master"):
    labels = {f"node-role.kubernetes.io/{role}": "", "metalk8s.scality.com/version": version}
    return {"metadata": {"name": name, "labels": labels}}


def make_cluster(members=(BOOT,), nodes=(), readyz=(200, "ok")):
    kube = FakeKube(*(nodes or [node("boot", "2.0", "bootstrap")]))
    kube.readyz = readyz
    return FakeCluster({"id": "boot_master", "cachedir": "/nonexistent"}, kube, FakeEtcd(*members))


def make_voters(healthy, down):
    states = [{}] * healthy + [DOWN] * down
    return [voter(10 + index, name=f"m-{index}", **state) for index, state in enumerate(states)]


@pytest.fixture(autouse=True)
def running():
    """The operations that run on the master: none yet."""
    with mock.patch.object(running_jobs, "list_runners", return_value=[]) as list_runners:
        yield list_runners.return_value


def check(cluster, *nodes):
    return cluster_checks.check_cluster(cluster, read_snapshot(cluster), SETTINGS, nodes)


# The members, and whether a worker and the etcd node e-5 may join.
MEMBERS = {
    "one": ([BOOT], True, True),
    "two": (make_voters(2, 0), True, True),
    "one of three is down": (make_voters(2, 1), True, False),
    "two of three are down": (make_voters(1, 2), False, False),
    "one of five is down": (make_voters(4, 1), True, True),
    "two of five are down": (make_voters(3, 2), True, False),
    "e-5 has lost its data": ([*make_voters(2, 0), voter(5, name="e-5", **DOWN)], True, True),
    "e-5 is down at an old address": ([*make_voters(2, 0), voter(2, name="e-5", **DOWN)], True, True),
    "learner of an interrupted run": ([BOOT, voter(6, name="", learner=True, healthy=None)], True, True),
    "learner of another tool": ([BOOT, voter(99, name="x", learner=True)], False, False),
    "e-5 has never started": ([BOOT, voter(5, name="", healthy=None)], False, True),
    "two clusters": ([*make_voters(2, 0), voter(2, name="b", cluster_id=8)], False, False),
}  # fmt: skip


@pytest.mark.parametrize(("members", "worker", "etcd"), MEMBERS.values(), ids=MEMBERS)
def test_etcd_must_be_healthy_enough_for_the_node(members, worker, etcd):
    errors = [check(make_cluster(members), each) for each in (WORKER, FIFTH)]

    expected = [None if may_join else "cluster-unhealthy" for may_join in (worker, etcd)]
    assert [error and error.code for error in errors] == expected


@pytest.mark.parametrize(
    "cluster",
    [
        make_cluster(readyz=(500, "etcd failed")),
        replace(make_cluster(), etcd=None),
        replace(make_cluster(), etcd=dead_etcd()),
    ],
)
def test_broken_control_plane_outranks_other_operations(running, cluster):
    running.append(RunnerProcess(("state.orchestrate", UPGRADE), 7))

    error = check(cluster, WORKER)

    assert (error.code, len(error.problems)) == ("cluster-unhealthy", 2)


@pytest.mark.parametrize(
    ("number", "command"),
    [
        (6, "remove_node e-6 && salt-run metalk8s_expand.expand e-6"),
        (7, "remove_node renamed"),
    ],
)
def test_member_that_is_down_can_be_replaced_or_removed(number, command):
    error = check(make_cluster([*make_voters(2, 0), voter(number, name="renamed", **DOWN)]), FIFTH)

    assert error.as_dict()["commands"][0] == f"salt-run metalk8s_expand.{command}"


@pytest.mark.parametrize(
    ("arguments", "is_rejected"),
    [
        (("state.orchestrate", UPGRADE, "pillar=secret"), True),
        (("-l", "debug", "state.orch", f"mods={UPGRADE}"), True),
        (("state.sls", UPGRADE), True),
        # Through Salt's API, and left by a dead run.
        (("fun=state.orchestrate",), True),
        (("metalk8s_expand.expand", *CHILD), True),
        (("metalk8s_expand.expand",), False),
        (("state.orchestrate", "mine.own"), False),
        (("state.orchestrate", "mine.own", *CHILD), False),
        (("state.orchestrate_show_sls", UPGRADE), False),
        (("fun=jobs.active",), False),
        ((), False),
    ],
)
def test_only_an_orchestration_of_metalk8s_is_in_the_way(running, arguments, is_rejected):
    running.append(RunnerProcess(arguments, 77, "20260101"))

    error = check(make_cluster(), WORKER)

    assert isinstance(error, LockedError) == ("process 77" in str(error)) == is_rejected
    assert "secret" not in str(error)


def test_orchestration_of_the_user_interface_names_its_node(running):
    running.append(RunnerProcess(("fun=state.orchestrate",), 77, "20260101"))
    deployed = node("w-7", "2.0", "node")
    deployed["metadata"]["annotations"] = {"metalk8s.scality.com/version-in-progress": "2.0"}

    assert "w-7" in str(check(make_cluster(nodes=[deployed]), WORKER))


@pytest.mark.parametrize(
    ("nodes", "added", "code"),
    [
        ([node("boot", "2.0", "bootstrap"), node("m-1", "1.9")], WORKER, "upgrade-incomplete"),
        ([node("boot", "2.0", "bootstrap"), node("m-1", "1.9")], replace(WORKER, name="m-1"), None),
        ([node("w", "9.9", "node")], WORKER, None),
        ([node("m", "")], WORKER, None),
    ],
)
def test_control_plane_needs_one_version(nodes, added, code):
    error = check(make_cluster(nodes=nodes), added)

    assert (error and error.code) == code


@pytest.mark.parametrize(("skip", "blocked"), [((), ["e-5"]), (("version",), [])])
def test_node_of_another_version_is_rejected_alone(skip, blocked):
    cluster, nodes = make_cluster(), [WORKER, replace(FIFTH, version="2.1")]
    settings = replace(SETTINGS, node_skip={"e-5": skip})

    blockers = cluster_checks.find_version_blockers(
        cluster, read_snapshot(cluster), settings, nodes
    )

    assert (list(blockers), check(cluster, *nodes)) == (blocked, None)

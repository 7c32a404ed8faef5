"""An expansion notices what happens around it, and succeeds only if its nodes work at the end."""

import pytest

from metalk8s_expand.platform.errors import LockedError
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from tests.simulation import situations
from tests.simulation.cluster import METALK8S
from tests.simulation.machines import ETCD

pytestmark = pytest.mark.heavy

UPGRADE = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.upgrade"), 99)


@pytest.fixture
def cluster(tmp_path):
    return situations.create_operator(tmp_path, METALK8S).cluster


def list_codes(report):
    return {node["name"]: node["error"]["code"] for node in report["nodes"] if node["error"]}


def power_off(cluster, name):
    """The API still reports the Node as Ready."""
    cluster.machine(name).is_on = False


def test_no_node_joins_once_an_upgrade_has_started(cluster):
    cluster.declare("cp-3", "cp-4", "w-2")
    cluster.when(lambda: cluster.preparations, lambda: cluster.master.other_runners.append(UPGRADE))

    report = cluster.expand()

    assert report["retcode"] == LockedError.retcode
    assert set(list_codes(report).values()) == {"orchestration-running"}
    assert (cluster.deployments, cluster.etcd.changed) == ([], [])
    cluster.master.other_runners.clear()
    assert cluster.run(report["command"])["retcode"] == 0


def test_upgrade_during_a_deployment_keeps_the_next_one_from_starting(cluster):
    cluster.declare("cp-3", "cp-4")
    cluster.when(lambda: cluster.deployments, lambda: cluster.master.other_runners.append(UPGRADE))

    report = cluster.expand()

    assert report["retcode"] == LockedError.retcode
    assert [job.node for job in cluster.deployments] == ["cp-3"]
    assert (cluster.nodes_with("learner added"), cluster.nodes_with("voter removed")) == (
        ["cp-3"],
        [],
    )
    cluster.master.other_runners.clear()
    assert cluster.run(report["command"])["retcode"] == 0
    assert len(cluster.deployments_of("cp-3")) == 1


@pytest.mark.parametrize(
    ("name", "accident", "code"),
    [
        ("w-2", power_off, "node-unhealthy"),
        ("w-1", power_off, "node-unhealthy"),
        ("cp-1", lambda cluster, name: cluster.stop(name, ETCD), "node-unhealthy"),
        (
            "w-1",
            lambda cluster, name: (power_off(cluster, name), cluster.delete_node(name)),
            "node-deleted",
        ),
    ],
)
def test_requested_node_that_is_lost_meanwhile_fails_the_run(cluster, name, accident, code):
    cluster.declare("w-2", "w-3")
    cluster.when(lambda: cluster.deployments_of("w-3"), lambda: accident(cluster, name))

    report = cluster.expand("cp-1,w-1,w-2,w-3", max_parallel=1, probe=False)

    assert report["retcode"] != 0
    assert list_codes(report) == {name: code}


def test_plan_and_report_say_that_an_operators_cordon_stays(cluster):
    cluster.cordon("w-1")
    cluster.pillar["nodes"]["w-1"].pop("profile")
    cluster.pillar["nodes"]["w-1"].update(roles=["node", "infra"], taints=[])
    cluster.opts["__cli"] = "salt-run"
    text = cluster.plan("w-1", redeploy=True)["text"]
    del cluster.opts["__cli"]

    report = cluster.expand("w-1", redeploy=True)

    assert "expand leaves it cordoned" in " ".join(text.split())
    [note] = [each for each in report["note_details"] if each["code"] == "node-cordoned"]
    assert (report["retcode"], note["commands"]) == (0, ["kubectl uncordon w-1"])
    assert cluster.nodes_with("dns restarted") == []
    cluster.uncordon("w-1")
    assert cluster.expand("w-1")["retcode"] == 0
    assert len(cluster.nodes_with("dns restarted")) == 1

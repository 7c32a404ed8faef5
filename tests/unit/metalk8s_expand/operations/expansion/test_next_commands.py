"""What a failed or stopped expansion suggests must work."""

import pytest

from tests.simulation.cluster import LONG_PAUSE_S

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(metalk8s):
    metalk8s.clock.min_pause_s = LONG_PAUSE_S
    return metalk8s


def stop_during_deployment(cluster, command, name):
    cluster.when(lambda: cluster.deployments_of(name), cluster.request_stop)
    report = cluster.run(command)
    assert report["retcode"] == 10
    return report["command"]


@pytest.mark.parametrize("function", ["expand", "add_node"])
def test_needless_redeploy_of_the_second_member_is_not_suggested(cluster, function):
    cluster.declare("cp-1")
    command = stop_during_deployment(cluster, f"{function} cp-1 redeploy=True", "cp-1")

    assert cluster.run(command)["retcode"] == 0
    assert len(cluster.deployments) == 1


def test_same_command_resumes_the_second_member_after_a_kill(cluster):
    cluster.declare("cp-1")
    command = "expand cp-1 redeploy=True"
    cluster.run_until_killed(command, lambda: cluster.deployments_of("cp-1"))
    cluster.wait(300)

    assert cluster.run(command)["retcode"] == 0
    assert cluster.run(command)["error"]["code"] == "voter-restart-unsafe"


def test_only_unfinished_nodes_are_redeployed(cluster):
    cluster.add("w-1")
    cluster.declare("cp-1")
    cluster.behaviors["w-1"].fails_early = "no space left"
    command = cluster.run("expand cp-1,w-1 redeploy=True")["command"]
    cluster.behaviors["w-1"].fails_early = ""
    cluster.forget_events()

    assert cluster.run(command)["retcode"] == 0
    assert [job.node for job in cluster.deployments] == ["w-1"]

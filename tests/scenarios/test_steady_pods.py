"""A Pod works if it keeps working."""

import pytest

from metalk8s_expand.cluster.nodes.manifest import HOSTNAME_LABEL
from tests.simulation import situations
from tests.simulation.cluster import METALK8S

pytestmark = pytest.mark.heavy


@pytest.fixture
def operator(tmp_path):
    operator = situations.create_operator(tmp_path, METALK8S, ("cp-1", "cp-2", "w-1", "w-2"))
    operator.cluster.clock.min_pause_s = 0
    return operator


def measure_drain(report):
    return next(step["elapsed"] for step in report["nodes"][0]["steps"] if step["name"] == "drain")


@pytest.mark.parametrize(("min_ready_s", "expected"), [(0, 20), (90, 90)])
def test_removal_waits_beyond_its_timeout_for_a_pod_that_is_ready(
    operator, cluster, min_ready_s, expected
):
    cluster.replica_sets.start("web", "w-1")["spec"]["minReadySeconds"] = min_ready_s

    outcome = operator.run("remove_node w-1 drain_timeout_s=15")

    assert outcome.exit_code == 0
    assert expected < measure_drain(outcome.report) < expected + 8


def test_reboot_hides_the_wait(operator, cluster):
    cluster.replica_sets.start("web", "w-1")

    steps = operator.run("reboot_node w-1").report["nodes"][0]["steps"]

    assert steps[-1]["elapsed"] < 1


@pytest.mark.parametrize("function", ["remove_node", "reboot_node"])
def test_pod_that_keeps_crashing_stops_the_run(operator, cluster, function):
    cluster.replica_sets.start("web", "w-1", fault="crashes")
    command = f"{function} w-1,cp-1 drain_timeout_s=60"

    for _ in range(2):
        outcome = operator.run(command)
        assert outcome.exit_code == 7
        assert "workload-not-recovered" in outcome.codes


def test_restart_counts_although_the_pod_has_stayed_ready(operator, cluster):
    sets = cluster.replica_sets
    sets.start("web", "w-1")
    cluster.after(15, lambda: sets.restart(sets.list_pods("web")[0], 10, is_ready=True))
    cluster.after(
        15, lambda: sets.list_pods("web")[0]["status"]["conditions"][0].pop("lastTransitionTime")
    )

    assert measure_drain(operator.execute("remove_node w-1").report) > 30


@pytest.mark.parametrize(
    ("ran_s", "restarts", "is_ready", "exit_code"),
    [(3600, 9, False, 5), (5, 2, False, 5), (5, 9, False, 0), (5, 9, True, 0)],
)
def test_restart_is_told_from_a_crash_loop(cluster, ran_s, restarts, is_ready, exit_code):
    sets = cluster.replica_sets
    sets.start("db", "w-1", nodeSelector={HOSTNAME_LABEL: "w-1"})
    cluster.clock.time += 3600
    cluster.wait(15)
    [pod] = sets.list_pods("db")
    sets.restart(pod, ran_s, restarts, is_ready)
    sets.frozen.add(pod["metadata"]["name"])

    assert cluster.run("remove_node w-1 dry_run=True")["retcode"] == exit_code

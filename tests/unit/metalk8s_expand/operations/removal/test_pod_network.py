"""A removal waits for a report of a broken Pod network that it may have caused."""

import pytest

from metalk8s_expand.operations.removal.cleanup import POD_NETWORK_TIMEOUT_S
from tests.simulation.cluster import Cluster

pytestmark = pytest.mark.heavy


@pytest.fixture
def cluster(tmp_path, simulation):
    cluster = Cluster(tmp_path)
    cluster.add("w-1", "w-2", "w-3")
    cluster.monitor_pod_network()
    return cluster


def remove_while_broken(cluster, *names):
    """Remove nodes, while w-3 reports a broken Pod network from the first wipe on."""
    for name in names:
        del cluster.pillar["nodes"][name]
    cluster.when(
        lambda: cluster.nodes_with("wiped"),
        lambda: cluster.controllers.report_pod_network("w-3", "True"),
    )
    started = cluster.clock.time
    report = cluster.remove(",".join(names))
    return report, cluster.clock.time - started


def list_timeouts(report):
    return [note for note in report["note_details"] if note["code"] == "timeout"]


def test_health_passes_after_the_removal_of_half_of_the_nodes(cluster):
    cluster.after(30, lambda: cluster.controllers.report_pod_network("w-3", "False"))

    report, _ = remove_while_broken(cluster, "w-1", "w-2")

    assert (report["retcode"], list_timeouts(report)) == (0, [])
    assert cluster.call("health")["healthy"] is True


def test_lasting_report_adds_a_note_once(cluster):
    report, _ = remove_while_broken(cluster, "w-1", "w-2")
    repeated = cluster.remove("w-1,w-2")

    assert (report["retcode"], len(list_timeouts(report))) == (0, 1)
    assert (repeated["retcode"], list_timeouts(repeated)) == (0, [])


def test_report_that_the_removal_cannot_have_caused_is_not_awaited(cluster):
    report, elapsed = remove_while_broken(cluster, "w-1")

    assert (report["retcode"], list_timeouts(report)) == (0, [])
    assert elapsed < POD_NETWORK_TIMEOUT_S

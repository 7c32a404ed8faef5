"""The deployment of a node sends jobs only to the minions that take part in it."""

from collections import Counter

import pytest

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.platform.salt.minions import MAX_PING_ATTEMPTS
from tests.simulation.cluster import METALK8S, STANDALONE, Cluster
from tests.simulation.machines import MINION

pytestmark = pytest.mark.heavy


def count_jobs(cluster, *new):
    """Add these nodes, and count the jobs by minion and function."""
    cluster.declare(*new)
    cluster.minions.asked.clear()
    assert cluster.expand(",".join(new))["retcode"] == 0
    return Counter((name, job) for names, job, _ in cluster.minions.asked for name in names)


def list_updated(jobs):
    return {name: count for (name, job), count in jobs.items() if job == "mine.update"}


@pytest.mark.parametrize("deployment", [METALK8S, STANDALONE])
def test_the_jobs_for_a_new_worker_do_not_depend_on_the_size_of_the_cluster(tmp_path, deployment):
    def count(size):
        cluster = Cluster(tmp_path / str(size), deployment)
        cluster.add(*(f"w-{number}" for number in range(2, size)))
        return count_jobs(cluster, "w-1").total()

    assert count(20) == count(10)


@pytest.mark.parametrize("new", [("w-3", "w-4"), ("cp-1", "cp-2", "w-3")])
def test_a_dead_minion_of_a_worker_is_waited_for_only_during_one_check(tmp_path, new):
    cluster = Cluster(tmp_path)
    cluster.add("w-1", "w-2")
    cluster.stop("w-2", MINION)

    jobs = count_jobs(cluster, *new)

    asked = {job: count for (name, job), count in jobs.items() if name == "w-2"}
    assert asked == ({"test.ping": MAX_PING_ATTEMPTS} if "cp-1" in new else {})


def test_a_declared_worker_whose_minion_is_dead_is_not_asked_for_its_proxy_in_the_plan(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.add("w-1")
    cluster.stop("w-1", MINION)
    cluster.declare("cp-1", "cp-2")
    cluster.minions.asked.clear()

    assert cluster.run("plan")["retcode"] == 0

    jobs = [job for names, job, _ in cluster.minions.asked if "w-1" in names]
    assert jobs == ["test.ping"] * MAX_PING_ATTEMPTS


def test_a_new_worker_reveals_the_proxies_that_lack_a_master_added_by_hand(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.add("cp-1", "w-1")
    for name in ("boot", "w-1"):
        cluster.machine(name).proxy.remove(cluster.addresses["cp-1"])

    count_jobs(cluster, "w-2")

    assert sorted(cluster.nodes_with("proxy reloaded")) == ["boot", "w-1"]


@pytest.mark.parametrize("labels", [{}, {STALE_PROXY_LABEL: "true"}])
def test_a_dead_minion_is_asked_once_while_other_proxies_are_updated(tmp_path, labels):
    cluster = Cluster(tmp_path)
    cluster.add("cp-1", "w-1", "w-2")
    cluster.machine("boot").proxy.remove(cluster.addresses["cp-1"])
    cluster.node("w-2")["metadata"]["labels"] |= labels
    cluster.stop("w-2", MINION)

    jobs = count_jobs(cluster, "w-3")

    assert cluster.nodes_with("proxy reloaded") == ["boot"]
    assert sum(count for (name, _), count in jobs.items() if name == "w-2") == 1


def test_entries_that_deployments_read_are_updated_once(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.add("cp-1", "cp-2", "w-1")

    jobs = count_jobs(cluster, "w-2", "w-3")

    assert list_updated(jobs) == dict.fromkeys(["boot", "cp-1", "cp-2", "w-2", "w-3"], 1)

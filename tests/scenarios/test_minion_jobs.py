"""The deployment of a node sends jobs only to the minions that take part in it."""

from collections import Counter

import pytest

from tests.simulation.cluster import METALK8S, STANDALONE, Cluster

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
def test_other_workers_get_at_most_one_job_for_the_whole_run(tmp_path, deployment):
    cluster = Cluster(tmp_path, deployment)
    cluster.add("w-1", "w-2")

    jobs = count_jobs(cluster, *(f"w-{number}" for number in range(3, 13)))

    # That job reads the API proxy, which a master that was added by hand leaves outdated.
    assert sum(count for (name, _), count in jobs.items() if name == "w-2") <= 1


def test_entries_that_deployments_read_are_updated_once(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.add("cp-1", "cp-2", "w-1")

    jobs = count_jobs(cluster, "w-2", "w-3")

    assert list_updated(jobs) == dict.fromkeys(["boot", "cp-1", "cp-2", "w-2", "w-3"], 1)

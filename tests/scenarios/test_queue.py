"""``request`` and ``work`` add the nodes that events ask for."""

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from tests.simulation import world
from tests.simulation.examples import (
    create_cluster,
    drift,
    fail_requests,
    hold_lock,
    index_nodes,
    listen,
    read_lock,
    show,
)

BACKOFF_S = 60


@pytest.fixture
def cluster(tmp_path):
    cluster = create_cluster(tmp_path, nodes=())
    cluster.declare("w-1", "w-2")
    return cluster


def read_queue(cluster):
    return cluster.call("status")["queue"]


def list_attempts(cluster):
    return [row["attempts"] for row in read_queue(cluster)]


def test_failed_request_stays_with_its_error(cluster):
    cluster.power_off("w-1")

    changes = [cluster.run("request w-1")["changed"] for _ in range(3)]

    assert (changes, list_attempts(cluster)) == ([True, False, False], [0])
    assert cluster.call("work")["report"]["nodes"][0]["ok"] is False
    [row] = read_queue(cluster)
    assert (row["node"], row["attempts"], row["parked"]) == ("w-1", 1, False)
    assert "SSH" in row["error"]


@pytest.mark.parametrize("name", ["w-9", "{{ 1 }}", None, ["w-1"]])
def test_request_of_an_undeclared_name_is_refused(cluster, name):
    assert (cluster.call("request", name)["retcode"], read_queue(cluster)) == (2, [])


def test_node_without_a_saltenv_is_parked_and_blocks_no_other(cluster):
    drift(cluster, "boot")
    cluster.pillar["nodes"]["w-2"]["version"] = "9"
    cluster.run("request w-2")
    for _ in range(6):
        cluster.call("work")
        cluster.clock.time += 3600

    [row] = read_queue(cluster)
    assert (row["node"], row["parked"], "metalk8s-9" in row["error"]) == ("w-2", True, True)
    assert list(index_nodes(cluster.run("request w-1 && work")["report"])) == ["w-1"]


def test_request_of_a_deployed_node_needs_no_run(cluster):
    cluster.expand("w-1")

    with listen() as events:
        assert cluster.run("request w-1 && work")["done"] == ["w-1"]

    assert (read_queue(cluster), events) == ([], [])


def test_lock_of_a_live_run_costs_no_attempt(cluster):
    hold_lock(cluster)

    result = cluster.run("request w-1 && work")

    assert ("run-of-a" in result["locked"], result["retcode"]) == (True, 0)
    assert list_attempts(cluster) == [0]


def test_pause_follows_the_attempt_and_not_the_wait_for_a_dead_run(cluster):
    cluster.power_off("w-1")
    cluster.run("request w-1")
    hold_lock(cluster)
    cluster.clock.time += 3600

    [row] = cluster.call("work")["queue"]

    assert (row["attempts"], row["last"] - cluster.called_at >= 60) == (1, True)
    assert cluster.call("work")["report"] is None


def test_worker_that_is_killed_while_it_waits_for_a_dead_run_counts_no_attempt(cluster):
    cluster.run("request w-1")
    hold_lock(cluster)
    cluster.clock.time += 3600

    cluster.run_until_killed("work", lambda: cluster.clock.time > cluster.called_at + 30)

    assert list_attempts(cluster) == [0]


def test_killed_worker_keeps_the_request_and_counts_its_attempt(cluster):
    cluster.run("request w-1")
    cluster.run_until_killed("work", lambda: cluster.kube.nodes_by_name.get("w-1"))

    [row] = read_queue(cluster)
    assert (row["node"], row["attempts"], bool(row["error"])) == ("w-1", 1, True)
    assert cluster.call("work")["report"] is None
    cluster.clock.time += BACKOFF_S
    result = cluster.call("work")
    assert (result["locked"], result["report"]["ok"], result["queue"]) == (None, True, [])


def test_attempt_that_another_operation_ends_counts(cluster):
    cluster.run("request w-1")
    cluster.when(
        lambda: cluster.process and cluster.process.last_request.startswith("ssh "),
        lambda: cluster.master.other_runners.append(world.UPGRADE),
    )

    assert (cluster.call("work")["retcode"], cluster.changes) == (9, [])

    [row] = read_queue(cluster)
    assert (row["attempts"], "another operation" in row["error"]) == (1, True)
    assert cluster.call("work")["report"] is None


def test_queue_that_cannot_be_updated_is_a_note(cluster):
    def has_report():
        return any(path.name.startswith("report-") for path in cluster.master.read_cache())

    fail_requests(cluster, "", UnreachableError("the API is down"), has_report)

    result = cluster.run("request w-1 && work")

    assert index_nodes(result["report"])["w-1"]["ok"]
    assert result["report"]["note_details"][-1]["code"] == "queue-not-updated"
    assert [row["node"] for row in result["queue"]] == ["w-1"]
    cluster.kube.fail = lambda request: None
    assert cluster.call("work")["done"] == ["w-1"]


class TestChangeAtTheLock:
    """The cluster changes when a worker has already planned its two requests."""

    @pytest.fixture(autouse=True)
    def _requests(self, cluster):
        cluster.run("request w-1 && request w-2")

    def test_node_that_others_have_added_is_done(self, cluster):
        cluster.when(lambda: read_lock(cluster), lambda: cluster.install("w-1", "node"))

        result = cluster.call("work")

        assert (list(index_nodes(result["report"])), result["queue"]) == (["w-2"], [])
        assert result["report"]["ok"]

    def test_node_that_has_begun_to_terminate_costs_an_attempt_each_time(self, cluster):
        cluster.run("register w-1")
        metadata = cluster.node("w-1")["metadata"]
        deletion = {"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["a.example/b"]}
        cluster.when(lambda: read_lock(cluster), lambda: metadata.update(deletion))

        result = cluster.call("work")

        [row] = result["queue"]
        assert (list(index_nodes(result["report"])), result["retcode"]) == (["w-2"], 0)
        assert (row["node"], row["attempts"], "a.example/b" in row["error"]) == ("w-1", 1, True)
        cluster.clock.time += BACKOFF_S
        result = cluster.call("work")
        assert (result["report"]["nodes"], result["queue"][0]["attempts"]) == ([], 2)

    def test_unhealthy_cluster_costs_no_attempt(self, cluster):
        cluster.when(lambda: read_lock(cluster), lambda: setattr(cluster.kube, "readyz", (500, "")))

        assert {cluster.call("work")["retcode"] for _ in range(10)} == {6}
        assert (cluster.changes, list_attempts(cluster)) == ([], [0, 0])


def test_status_names_a_request_that_no_worker_tries(cluster):
    assert "No request" in show(cluster, "work")
    cluster.run("request w-1")
    assert cluster.call("status")["configuration"]["problems"] == []
    assert "w-1: waiting" in show(cluster, "status")

    cluster.clock.time += 3600

    [problem] = cluster.call("status")["configuration"]["problems"]
    assert "w-1" in problem


def test_status_names_a_reaction_that_salt_does_not_find(cluster):
    cluster.master.write_sls("metalk8s.reactor.metalk8s_expand_add")
    url = "salt://metalk8s/reactor/metalk8s_expand_add.sls"
    cluster.opts["reactor"] = [{"metalk8s/expand/add": [url]}, {"other": ["salt://a.sls"]}]

    [problem] = cluster.call("status")["configuration"]["problems"]

    assert url in problem
    cluster.opts["reactor"] = [{"metalk8s/expand/add": f"{url}?saltenv={cluster.saltenv}"}]
    assert cluster.call("status")["configuration"]["problems"] == []

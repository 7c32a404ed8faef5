"""``request`` and ``work`` add the nodes that events ask for."""

import mock
import pytest

from metalk8s_expand.operations.queue.diagnosis import MAX_PICKUP_DELAY_S
from metalk8s_expand.operations.queue.rules import CONFIG_MAP_NAME, MAX_ATTEMPTS
from metalk8s_expand.platform.errors import UnreachableError
from tests.simulation import world
from tests.simulation.cluster import PREFIX
from tests.simulation.examples import (
    create_cluster,
    drift,
    fail_requests,
    get_error,
    hold_lock,
    index_nodes,
    list_codes,
    listen,
    read_lock,
    show,
)

BACKOFF_S = 60
REACTION = "metalk8s/reactor/metalk8s_expand_add.sls"


@pytest.fixture
def cluster(tmp_path):
    cluster = create_cluster(tmp_path, nodes=())
    cluster.declare("w-1", "w-2")
    return cluster


def read_queue(cluster):
    return cluster.call("status")["queue"]


def list_attempts(cluster):
    return [row["attempts"] for row in read_queue(cluster)]


def test_failed_request_stays_with_its_error_until_its_node_is_added(cluster):
    cluster.power_off("w-1")

    changes = [cluster.run("request w-1")["changed"] for _ in range(3)]

    assert (changes, list_attempts(cluster)) == ([True, False, False], [0])
    assert cluster.call("work")["report"]["nodes"][0]["ok"] is False
    [row] = read_queue(cluster)
    assert (row["node"], row["attempts"], row["parked"]) == ("w-1", 1, False)
    assert "SSH" in row["error"]
    assert row["error"] in show(cluster, "work")

    cluster.power_on("w-1")
    assert cluster.expand("w-1")["ok"]
    assert cluster.call("work")["queue"] == []


def test_only_a_new_request_renders_the_pillar(cluster):
    with mock.patch.object(cluster, "compile_pillar", wraps=cluster.compile_pillar) as render:
        cluster.call("work")
        assert render.call_count == 0
        cluster.run("request w-1")
        first = render.call_count
        cluster.run("request w-1")

    assert render.call_count == first > 0


def test_request_of_a_node_that_is_no_longer_declared_is_dropped(cluster):
    cluster.run("request w-1 && request w-2")
    del cluster.pillar["nodes"]["w-1"]

    result = cluster.call("work")

    assert (list(index_nodes(result["report"])), result["queue"]) == (["w-2"], [])


def test_parked_request_is_only_tried_again_with_retry(cluster):
    cluster.declare("w-1", fails_early="no route")
    cluster.run("request w-1")
    for _ in range(MAX_ATTEMPTS):
        assert cluster.call("work")["retcode"] == 8
        cluster.clock.time += 3600
    cluster.declare("w-1")

    assert cluster.run("request w-1 && work")["report"] is None
    assert f"{PREFIX}request w-1 retry=True" in show(cluster, "work")
    assert cluster.run("request w-1 retry=True && work")["queue"] == []


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("broken", "healthy"), [(["w-1", "w-2", "w-3"], ["w-4", "w-5"]), (["cp-1"], ["cp-2"])]
)
def test_skipped_nodes_are_not_charged_and_go_first(cluster, broken, healthy):
    cluster.pillar["max_parallel"] = 1
    cluster.declare(*broken, fails_early="no route")
    cluster.declare(*healthy)
    for name in broken + healthy:
        cluster.call("request", name)

    def work():
        return {row["node"]: row["attempts"] for row in cluster.call("work")["queue"]}

    assert work() == dict.fromkeys(broken, 1) | dict.fromkeys(healthy, 0)
    cluster.wait(60)
    assert work() == dict.fromkeys(broken, 2)


def test_attempt_counts_if_every_node_is_held_back(cluster):
    """Otherwise it repeats forever, and its snapshots replace the older ones."""
    cluster.declare("cp-1")
    cluster.when(lambda: cluster.nodes_with("snapshot"), lambda: cluster.etcd.set_reachable(False))

    result = cluster.run("request cp-1 && work")

    assert result["report"]["nodes"][0]["error"]["code"] == "control-plane-unhealthy"
    assert result["queue"][0]["attempts"] == 1


@pytest.mark.parametrize("name", ["w-9", "{{ 1 }}", None, ["w-1"]])
def test_request_of_an_undeclared_name_is_refused(cluster, name):
    assert (cluster.call("request", name)["retcode"], read_queue(cluster)) == (2, [])
    assert cluster.kube.writes == []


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
    assert "run-of-a" in show(cluster, "work")
    assert cluster.clock.time - cluster.called_at < 1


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
        assert all(row["error"] for row in read_queue(cluster))

    def test_queue_that_cannot_store_an_error_does_not_hide_it(self, cluster):
        def break_api():
            cluster.kube.readyz = (500, "")
            fail_requests(
                cluster,
                "PUT /api/v1/namespaces/kube-system/configmaps/" + CONFIG_MAP_NAME,
                UnreachableError("the API is down"),
            )

        cluster.when(lambda: read_lock(cluster), break_api)

        assert get_error(cluster.call("work")) == (6, "cluster-unhealthy")
        assert [row["error"] for row in read_queue(cluster)] == [None, None]


def test_status_names_a_request_that_no_worker_tries(cluster):
    assert "No request" in show(cluster, "work")
    cluster.run("request w-1")
    assert cluster.call("status")["configuration"]["problems"] == []
    assert "w-1: waiting" in show(cluster, "status")

    cluster.clock.time += MAX_PICKUP_DELAY_S + 1

    [problem] = cluster.call("status")["configuration"]["problem_details"]
    assert ("w-1" in problem["message"], problem["commands"]) == (True, [f"{PREFIX}work"])


def test_status_names_a_reaction_that_salt_does_not_find(cluster):
    def list_problems(location):
        cluster.opts["reactor"] = [{"metalk8s/expand/add": location}, {"other": ["salt://a.sls"]}]
        return cluster.call("status")["configuration"]["problems"]

    cluster.master.write_sls("metalk8s.reactor.metalk8s_expand_add")
    url = f"salt://{REACTION}"

    for location in (url, f"{url}?saltenv=old"):
        [problem] = list_problems([location])
        assert url in problem
    assert list_problems(f"{url}?saltenv={cluster.saltenv}") == []
    assert list_problems([f"/srv/{REACTION}"]) == []


@pytest.mark.parametrize("cause", ["reactor", "request", None])
def test_prepare_warns_if_its_host_may_join_before_the_window(cluster, cause):
    if cause == "reactor":
        cluster.opts["reactor"] = [{"metalk8s/expand/add": [f"/srv/{REACTION}"]}]
    if cause == "request":
        cluster.run("request w-1")

    warnings = cluster.prepare("w-1", dry_run=True)["warning_details"]
    notes = cluster.prepare("w-1")["note_details"]

    for messages in (warnings, notes):
        assert (("may-join-early", None) in list_codes(messages)) == bool(cause)

"""MetalK8s's API proxies are reloaded, and restarted only where the plan says so."""

from copy import deepcopy

import mock
import pytest

from metalk8s_expand.cluster.nodes.manifest import STALE_PROXY_LABEL
from metalk8s_expand.deployments.metalk8s import proxies, proxy_reload
from tests.fakes.nginx_proxies import NEEDS_RESTART, describe_proxy
from tests.simulation.machines import MINION
from tests.unit.metalk8s_expand.operations.expansion.test_proxy_update import (
    BOOT,
    add_outdated_workers,
    list_codes,
    list_restarts,
    plan_restarts,
)

pytestmark = pytest.mark.heavy

UPDATE = "update-api-proxy"
FAILED = {"outcome": "failed", "cause": "no API server responds"}
REJECTED = {"outcome": "rejected", "cause": "unknown directive"}


@pytest.fixture
def cluster(metalk8s):
    metalk8s.add("cp-1")
    return metalk8s


def intercept(cluster, responses):
    """Answer the functions in ``responses`` for w-00. Return the list that records the jobs."""
    jobs = []
    run_job = cluster.minions.run_job

    def run(names, function, *arguments, **keywords):
        jobs.append((function, list(names)))
        respond = responses.get(function) if "w-00" in names else None
        canned = {"w-00": respond()} if respond else {}
        others = [name for name in names if name not in canned]
        return run_job(others, function, *arguments, **keywords) | canned

    cluster.minions.run_job = run
    return jobs


def list_batches(jobs):
    return [names for function, names in jobs if function == proxy_reload.RELOAD_FUNCTION]


def test_one_worker_goes_first_and_all_others_follow_in_batches(cluster):
    names = add_outdated_workers(cluster, 60)
    cluster.declare("cp-2")
    jobs = intercept(cluster, {})

    report = cluster.expand()

    assert (report["retcode"], "api-proxies-restart" in list_codes(report)) == (0, False)
    assert list_batches(jobs) == [names[:1], names[1:51], [*names[51:], "cp-1", "boot"]]
    assert (list_restarts(cluster), cluster.plan()["pending_work"]) == ([], {})


def test_new_master_is_listed_although_its_endpoint_has_expired(metalk8s):
    metalk8s.declare("cp-1")
    old_endpoints = deepcopy(metalk8s.kube.kubernetes_endpoints())
    update = proxy_reload.update_planned

    def update_without_endpoint(*arguments):
        with mock.patch.object(metalk8s.kube, "kubernetes_endpoints", lambda: old_endpoints):
            update(*arguments)

    with mock.patch.object(proxy_reload, "update_planned", update_without_endpoint):
        report = metalk8s.expand()

    assert (report["retcode"], metalk8s.nodes_with("proxy reloaded")) == (0, ["boot"])


def test_proxy_of_a_busy_minion_gets_the_new_master(metalk8s):
    metalk8s.declare("cp-1")
    metalk8s.minions.busy.add("boot")

    assert (metalk8s.expand()["retcode"], metalk8s.nodes_with("proxy reloaded")) == (0, ["boot"])


def test_unread_proxy_is_reported_even_if_all_others_have_the_new_master(metalk8s):
    add_outdated_workers(metalk8s, 1)
    metalk8s.stop("w-00", MINION)
    metalk8s.declare("cp-1")
    update = proxy_reload.update_planned

    def update_after_manual_change(*arguments):
        metalk8s.machine("boot").proxy = metalk8s.machine("cp-1").proxy
        update(*arguments)

    with mock.patch.object(proxy_reload, "update_planned", update_after_manual_change):
        report = metalk8s.expand()

    assert "api-proxies-skipped" in list_codes(report)
    assert STALE_PROXY_LABEL in metalk8s.node("w-00")["metadata"]["labels"]


@pytest.mark.parametrize("result", [FAILED, REJECTED, NEEDS_RESTART, "Traceback", {"a": 1}])
def test_failing_node_is_not_restarted_and_does_not_hold_up_the_others(cluster, result):
    add_outdated_workers(cluster, 4)
    cluster.minions.on_proxy_reload = {"w-00": result}.get

    report = cluster.expand()

    assert (report["retcode"], "api-proxies-outdated" in list_codes(report)) == (8, True)
    assert (list_restarts(cluster), cluster.plan()["pending_work"]) == ([], {UPDATE: ["w-00"]})


def test_configuration_that_breaks_proxies_reaches_only_two(cluster):
    add_outdated_workers(cluster, 5)
    cluster.minions.can_reload_proxy = lambda name: name != "w-00"
    cluster.minions.on_proxy_reload = lambda name: FAILED

    assert [cluster.expand()["retcode"] for _ in range(2)] == [8, 8]
    assert {name for _, name in cluster.side_effects} == {"w-01", "w-02"}


def test_wrong_servers_are_found_in_few_jobs_and_point_to_the_mine(cluster):
    add_outdated_workers(cluster, 60)
    cluster.minions.on_proxy_reload = lambda name: {
        "outcome": "wrong-servers",
        "cause": "one is missing",
    }
    jobs = intercept(cluster, {})

    report = cluster.expand()

    assert (report["retcode"], len(list_batches(jobs)) < 15) == (8, True)
    assert any("mine.update" in note for note in report["notes"])


def test_proxy_that_was_written_but_not_confirmed_is_reloaded_again(cluster):
    add_outdated_workers(cluster, 1)
    cluster.run_until_killed("expand", lambda: cluster.nodes_with("proxy reloaded"))
    cluster.machine("w-00").proxy = cluster.machine("boot").proxy

    assert (cluster.expand()["retcode"], cluster.nodes_with("proxy reloaded")) == (0, ["w-00"] * 2)


def test_stop_request_ends_the_reloads(cluster):
    add_outdated_workers(cluster, 3)

    def stop(name):
        cluster.request_stop()
        cluster.clock.sleep(20)

    cluster.minions.on_proxy_reload = stop

    assert cluster.expand()["retcode"] == 10
    assert cluster.plan()["pending_work"] == {UPDATE: ["w-01", "w-02"]}


def test_saved_plan_does_not_cover_a_restart_that_has_become_necessary(cluster):
    add_outdated_workers(cluster, 1)
    digest = cluster.plan()["digest"]
    cluster.minions.can_reload_proxy = lambda name: False

    assert cluster.expand(plan=digest)["error"]["code"] == "plan-changed"


def test_tree_without_the_template_restarts_its_proxies(metalk8s):
    (metalk8s.master.tree / proxies.TEMPLATE).unlink()
    metalk8s.declare("cp-1", "cp-2")

    report = metalk8s.expand()

    assert (report["retcode"], "api-proxies-restart" in list_codes(report)) == (0, True)
    assert (list_restarts(metalk8s), metalk8s.nodes_with("proxy reloaded")) == (
        ["cp-1", "boot"],
        [],
    )


@pytest.mark.parametrize("stop_works", [True, False])
def test_container_that_keeps_a_replaced_file_is_stopped(cluster, stop_works):
    add_outdated_workers(cluster, 1)
    cluster.minions.can_reload_proxy = lambda name: name != "w-00"
    state = describe_proxy(cluster.machine("boot").proxy, can_reload=False)
    state.update(servers=[f"{BOOT}:6443"], stale_container="c0ffee")
    responses = {proxies.READ_FUNCTION: lambda: state}
    if stop_works:
        responses["cmd.run_all"] = responses.clear
    intercept(cluster, responses)

    assert cluster.call("status")["overview"]["proxies_behind"] == ["w-00"]
    assert cluster.plan()["pending_work"] == plan_restarts(["w-00"])
    assert cluster.expand()["retcode"] == (0 if stop_works else 8)


@pytest.mark.parametrize(
    ("sync", "events"),
    [("helps", ["proxy reloaded"]), ("does not help", ["proxy restarted"]), ("fails", [])],
)
def test_minion_without_the_module_is_synced_first(cluster, sync, events):
    add_outdated_workers(cluster, 1)
    responses = {
        proxies.READ_FUNCTION: lambda: "not available",
        proxy_reload.RELOAD_FUNCTION: lambda: "not available",
        "file.grep": lambda: [f"server {each}:6443;" for each in cluster.machine("w-00").proxy],
    }
    syncs = {"helps": responses.clear, "does not help": dict, "fails": lambda: "timed out"}
    responses["saltutil.sync_all"] = syncs[sync]
    intercept(cluster, responses)

    assert cluster.expand()["retcode"] == (0 if events else 8)
    assert [event for event, _ in cluster.side_effects] == events


@pytest.mark.parametrize(("name", "is_announced"), [("cp-1", True), ("w-1", False)])
def test_plan_announces_the_reloads_for_a_master(metalk8s, name, is_announced):
    metalk8s.declare(name)
    assert ("API proxies" in metalk8s.expand(dry_run=True)["text"]) is is_announced

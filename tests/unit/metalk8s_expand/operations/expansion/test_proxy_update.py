"""MetalK8s's API proxies that cannot be reloaded are restarted as planned, or the run fails."""

import pytest

from metalk8s_expand.cluster.nodes.manifest import IN_PROGRESS_ANNOTATION
from metalk8s_expand.commands.state_result import build_state_result
from tests.simulation.machines import MINION

pytestmark = pytest.mark.heavy

BOOT = "192.0.2.1"
WORK = ["update-api-proxy", "restart-api-proxy"]
BUSY = ['The function "state.highstate" is running as PID 7']
FAILED = {"http_|-a_|-a_|-x": {"__id__": "Check it", "result": False, "comment": "no healthz"}}


@pytest.fixture(autouse=True)
def _forbid_reloads(metalk8s):
    metalk8s.minions.can_reload_proxy = lambda name: False


@pytest.fixture
def cluster(metalk8s):
    """Two masters, whose own proxies are current."""
    metalk8s.add("cp-1")
    return metalk8s


def add_outdated_workers(cluster, count):
    names = [f"w-{number:02}" for number in range(count)]
    for name in names:
        cluster.install(name, "node")
        cluster.machine(name).proxy = [BOOT]
    return names


def plan_restarts(names):
    return dict.fromkeys(WORK, names)


def list_restarts(cluster):
    return cluster.nodes_with("proxy restarted")


def list_codes(report):
    return {note["code"] for note in report["note_details"]}


def test_outdated_proxy_is_in_status_health_plan_and_digest(cluster):
    digest = cluster.plan()["digest"]
    cluster.machine("boot").proxy = [BOOT]

    health = cluster.call("health")
    problems = [(each["code"], each["node"]) for each in health["error"]["problem_details"]]
    assert ("api-proxy-not-redundant", "boot") in problems
    commands = [line for each in health["error"]["problem_details"] for line in each["commands"]]
    assert "salt-run metalk8s_expand.expand" not in commands
    assert health["overview"]["proxies_behind"] == ["boot"]
    assert cluster.call("status")["overview"]["proxies_behind"] == ["boot"]
    assert cluster.expand(plan=digest)["error"]["code"] == "plan-changed"
    plan = cluster.plan()
    assert (plan["pending_work"], list_restarts(cluster)) == (plan_restarts(["boot"]), [])

    report = cluster.expand(plan=plan["digest"])

    assert (report["retcode"], report["unchanged"], list_restarts(cluster)) == (0, False, ["boot"])
    assert cluster.plan()["digest"] == digest


def test_masters_go_first_and_then_the_most_exposed_workers(cluster):
    add_outdated_workers(cluster, 2)
    cluster.machine("w-00").proxy = [*cluster.machine("boot").proxy, "192.0.2.99"]
    cluster.machine("boot").proxy = cluster.machine("cp-1").proxy = [BOOT]

    assert cluster.expand()["retcode"] == 0
    assert list_restarts(cluster) == ["cp-1", "boot", "w-01", "w-00"]


def test_no_proxy_restarts_for_a_master_that_failed(metalk8s):
    metalk8s.declare("cp-1", fails_in_highstate="disk full")
    assert (metalk8s.expand()["retcode"], list_restarts(metalk8s)) == (8, [])


def test_no_update_is_planned_for_an_unfinished_master(cluster):
    cluster.machine("boot").proxy = [BOOT]
    cluster.node("cp-1")["metadata"]["annotations"][IN_PROGRESS_ANNOTATION] = "134.0.0"
    assert "update-api-proxy" not in cluster.plan()["pending_work"]


def test_proxy_may_list_a_master_whose_address_is_unknown(cluster):
    cluster.node("cp-1")["status"] = {}
    assert "update-api-proxy" not in cluster.plan()["pending_work"]


def test_one_run_restarts_all_proxies_however_long_that_takes(cluster):
    names = add_outdated_workers(cluster, 50)
    cluster.minions.on_proxy_restart = lambda name: cluster.clock.sleep(20)

    assert (cluster.expand()["retcode"], list_restarts(cluster)) == (0, names)


@pytest.mark.parametrize("result", [FAILED, None], ids=["state fails", "state succeeds"])
def test_no_proxy_restarts_while_a_restarted_node_is_down(cluster, result):
    names = add_outdated_workers(cluster, 4)

    def break_node(name):
        cluster.controllers.set_ready(name, False)
        return result

    cluster.minions.on_proxy_restart = break_node

    assert [cluster.expand()["retcode"] for _ in range(3)] == [8, 8, 8]
    assert list_restarts(cluster) == ["w-00"]
    assert cluster.plan()["pending_work"] == plan_restarts(names)
    cluster.controllers.set_ready("w-00", True)
    cluster.minions.on_proxy_restart = lambda name: None
    assert (cluster.expand()["retcode"], cluster.plan()["pending_work"]) == (0, {})


def test_failing_state_reaches_neither_new_nodes_nor_the_bootstrap_node(cluster):
    add_outdated_workers(cluster, 3)
    cluster.machine("boot").proxy = cluster.machine("cp-1").proxy = [BOOT]
    cluster.minions.on_proxy_restart = lambda name: FAILED

    assert [cluster.expand()["retcode"] for _ in range(2)] == [8, 8]
    assert set(list_restarts(cluster)) == {"cp-1", "w-00"}


def test_busy_minions_do_not_hold_up_the_others(cluster):
    add_outdated_workers(cluster, 3)
    cluster.minions.on_proxy_restart = {"w-00": BUSY, "w-01": BUSY}.get

    assert cluster.expand()["retcode"] == 8
    assert cluster.plan()["pending_work"] == plan_restarts(["w-00", "w-01"])


def test_stop_request_ends_the_restarts(cluster):
    add_outdated_workers(cluster, 3)

    def stop(name):
        cluster.request_stop()
        cluster.clock.sleep(20)

    cluster.minions.on_proxy_restart = stop

    assert (cluster.expand()["retcode"], list_restarts(cluster)) == (10, ["w-00"])


def test_nodes_that_were_down_are_updated_after_their_return(metalk8s):
    add_outdated_workers(metalk8s, 2)
    metalk8s.controllers.set_ready("w-00", False)
    metalk8s.stop("w-01", MINION)
    metalk8s.declare("cp-1")

    report = metalk8s.expand()

    assert (report["retcode"], "api-proxies-skipped" in list_codes(report)) == (0, True)
    assert metalk8s.plan()["pending_work"] == {}
    metalk8s.controllers.set_ready("w-00", True)
    metalk8s.start("w-01", MINION)
    assert metalk8s.plan()["pending_work"] == plan_restarts(["w-00", "w-01"])


@pytest.mark.parametrize("dry_run", [True, False])
def test_state_lists_the_update_as_a_change(cluster, dry_run):
    cluster.machine("boot").proxy = [BOOT]
    state = build_state_result("nodes", cluster.expand(dry_run=dry_run))
    assert (state["result"], state["changes"]) == (None if dry_run else True, {"boot": WORK})


def test_saved_plan_still_runs_if_its_work_has_shrunk(cluster):
    add_outdated_workers(cluster, 2)
    digest = cluster.plan()["digest"]
    cluster.machine("w-00").proxy = cluster.machine("boot").proxy
    assert (cluster.expand(plan=digest)["retcode"], list_restarts(cluster)) == (0, ["w-01"])

"""Hosts that are dead before a removal, or that die during an expansion."""

import pytest

from tests.fakes.pods import pod
from tests.simulation.cluster import METALK8S, SPARE_ADDRESS
from tests.simulation.machines import MINION
from tests.simulation.storage import OUT_OF_SERVICE, is_out_of_service

pytestmark = pytest.mark.heavy


def sum_steps(report, *names):
    steps = [step for node in report["nodes"] for step in node["steps"]]
    return sum(step["elapsed"] for step in steps if step["name"] in names)


def test_replacement_waits_for_neither_budgets_nor_garbage_collection(operator, cluster):
    cluster.workloads.protect("w-1")
    tolerant = pod("tolerant")
    tolerant["spec"]["tolerations"] = [{"operator": "Exists"}]
    cluster.kube.put_pod(tolerant, "w-1")
    cluster.when(
        lambda: cluster.nodes_with("node deleted"),
        lambda: cluster.kube.put_pod(pod("bound-again", phase="Pending"), "w-1"),
    )
    cluster.power_off("w-1")
    cluster.declare_like("w-1", "w-1", address=SPARE_ADDRESS)

    report = operator.run("replace_node w-1 force=True").report

    assert report["ok"]
    assert {"tolerant", "web-w-1"} <= set(cluster.kube.evicted)
    assert sum_steps(report, "out_of_service", "register") < 15


def test_all_dead_nodes_release_their_pods_before_any_leaves(operator, cluster):
    for name in ("w-1", "cp-1"):
        cluster.power_off(name)

    kinds = [event.kind for event in operator.run("remove_node w-1,cp-1 force=True").events]

    assert kinds[: kinds.index("key deleted")].count("pod evicted") == 2


def test_pod_that_cannot_be_evicted_only_adds_a_note(cluster):
    cluster.kube.rejections["web-w-1"] = (500, "failed calling webhook")
    cluster.power_off("w-1")

    report = cluster.remove("w-1", force=True)

    assert report["ok"]
    assert any("ns/web-w-1" in note for note in report["notes"])


def test_host_that_starts_after_the_checks_is_not_tainted(cluster):
    cluster.power_off("w-1")
    cluster.when(lambda: cluster.nodes_with("cordon changed"), lambda: cluster.power_on("w-1"))

    assert cluster.remove("w-1", force=True)["nodes"][0]["error"]["code"] == "node-is-alive"
    assert not is_out_of_service(cluster.node("w-1"))


def test_expand_removes_the_taint_of_a_killed_removal(operator, cluster):
    cluster.power_off("w-1")
    cluster.when(
        lambda: is_out_of_service(cluster.node("w-1")),
        lambda: cluster.process.kill(with_jobs=False),
    )
    assert operator.execute("remove_node w-1 force=True").result is None
    cluster.power_on("w-1")

    assert operator.run("expand w-1").exit_code == 0
    assert not is_out_of_service(cluster.node("w-1"))


def test_taint_of_an_operator_is_neither_removed_nor_repeated(cluster):
    taints = [{"key": OUT_OF_SERVICE, "effect": "NoExecute", "value": "nodeshutdown"}]
    node = cluster.node("w-1")
    node["spec"]["taints"] = list(taints)
    cluster.power_off("w-1")

    cluster.run("register w-1")

    assert cluster.remove("w-1", force=True)["ok"]
    assert node["spec"]["taints"] == taints


@pytest.mark.parametrize("name", ["w-2", "cp-3"])
@pytest.mark.parametrize("event", ["minion installed", "deployment started", "kubelet started"])
def test_host_that_dies_fails_before_salt_gives_up(operator, cluster, name, event):
    cluster.declare(name)
    cluster.when(lambda: cluster.nodes_with(event), lambda: cluster.power_off(name))

    [node] = cluster.expand()["nodes"]

    assert node["error"]["code"] == "host-down"
    assert not cluster.master.running_jobs
    cluster.power_on(name)
    operator.reach("expand")


@pytest.mark.parametrize("cause", [None, "connection-refused", "banner-time-out", "login-time-out"])
def test_host_that_reacts_at_all_is_not_failed(cluster, cause):
    cluster.declare("w-2")

    def stall():
        cluster.stop("w-2", MINION)
        cluster.machine("w-2").ssh_failure = cause
        cluster.after(200, lambda: cluster.start("w-2", MINION))

    cluster.when(lambda: cluster.nodes_with("minion installed"), stall)

    report = cluster.prepare()

    assert report["ok"]
    assert sum_steps(report, "prepare") > 200


def reboot(cluster, name, down_s):
    cluster.power_off(name)
    cluster.after(down_s, lambda: cluster.power_on(name))


@pytest.mark.parametrize("name", ["w-2", "cp-3"])
@pytest.mark.parametrize("down_s", [5, 25])
@pytest.mark.parametrize("event", ["minion installed", "deployment started"])
def test_step_is_repeated_soon_after_a_reboot(operator, cluster, name, down_s, event):
    cluster.declare(name)
    cluster.when(lambda: cluster.nodes_with(event), lambda: reboot(cluster, name, down_s))

    assert operator.run("expand").exit_code == 0

    [lost] = [job for job in cluster.master.jobs.values() if job.node == name and not job.result]
    repeated = min(
        job.started for job in cluster.master.jobs.values() if job.started > lost.started
    )
    assert repeated - cluster.machine(name).booted_at <= 30


def test_reboot_before_a_step_does_not_repeat_it(cluster):
    cluster.declare("w-2")
    cluster.prepare()
    cluster.power_on("w-2")

    assert cluster.expand()["ok"]
    assert len(cluster.deployments_of("w-2")) == 1


@pytest.mark.parametrize("operator", [METALK8S], indirect=True)
def test_minion_that_stops_again_after_a_reboot_is_repaired_by_the_repeated_step(cluster):
    cluster.declare("w-2")
    cluster.when(
        lambda: cluster.nodes_with("deployment started"), lambda: reboot(cluster, "w-2", 5)
    )
    cluster.when(
        lambda: cluster.deployments_of("w-2") and not cluster.master.running_jobs,
        lambda: cluster.stop("w-2", MINION),
    )

    assert cluster.expand()["ok"]
    assert len(cluster.deployments_of("w-2")) == 2


def test_host_that_keeps_rebooting_fails(operator, cluster):
    cluster.declare("w-2", install_s=60)
    cluster.prepare()

    def reboot_during(attempt):
        cluster.when(
            lambda: len(cluster.deployments_of("w-2")) == attempt,
            lambda: reboot(cluster, "w-2", 2),
        )

    for attempt in (1, 2, 3, 4):
        reboot_during(attempt)

    [node] = cluster.expand()["nodes"]

    assert node["error"]["code"] == "host-rebooted"
    assert not cluster.master.running_jobs
    operator.reach("expand")


@pytest.mark.parametrize("delay_s", [11, 47])
@pytest.mark.parametrize("has_copy", [False, True])
def test_minion_that_returns_late_is_still_checked_and_added(cluster, delay_s, has_copy):
    cluster.declare("w-2")

    def overload():
        cluster.minions.delays["w-2"] = delay_s
        if has_copy:
            cluster.clone(cluster.machine("w-2"))

    cluster.when(lambda: cluster.nodes_with("minion installed"), overload)

    [node] = cluster.expand()["nodes"]

    assert (node["error"] or {}).get("code") == ("duplicate-host" if has_copy else None)


def test_late_minion_does_not_extend_the_search_for_copies_of_another(cluster, monkeypatch):
    cluster.declare("w-2")
    cluster.declare("w-3")
    delays, collect = cluster.minions.delays, cluster.minions.collect_all_returns
    cluster.when(lambda: cluster.nodes_with("minion installed"), lambda: delays.update({"w-2": 47}))
    long_searches = []

    def keep_both_nodes_waiting(names, function, timeout_s):
        if timeout_s > delays.get("w-2", timeout_s):
            long_searches.append(names)
        return collect(names, function, timeout_s) if long_searches else {}

    monkeypatch.setattr(cluster.minions, "collect_all_returns", keep_both_nodes_waiting)

    assert cluster.expand()["ok"]
    assert long_searches == [["w-2"]]

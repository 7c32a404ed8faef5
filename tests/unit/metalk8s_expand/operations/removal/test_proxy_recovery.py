"""A run that restarts MetalK8s's API proxies ends only when their nodes have recovered."""

import math

import mock
import pytest

from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.kube import PODS
from tests.simulation.cluster import METALK8S
from tests.simulation.removal import create_cluster

pytestmark = pytest.mark.heavy

UNRECOVERED = "proxy-restart-unrecovered"


# The kubelet retries a failed status update after this many seconds.
REPORT_DELAY_S = 10.0


class Proxies:
    def __init__(self, cluster):
        self.cluster = cluster
        self.restarted_at = {}
        self.pods = cluster.kube.objects[PODS.format("kube-system")]
        cluster.minions.can_reload_proxy = lambda name: False
        cluster.minions.on_proxy_restart = lambda name: self.restarted_at.update(
            {name: cluster.clock.time}
        )

    def set_ready(self, pod, is_ready):
        condition = {"type": "Ready", "status": str(is_ready)}
        self.pods[pod]["status"] = {"conditions": [condition]}

    def disrupt(self, node, pod, for_s):
        """Let the restart of a proxy take a Pod down, which the API shows only after a delay."""

        def update_status(request):
            elapsed = self.cluster.clock.time - self.restarted_at.get(node, math.inf)
            self.set_ready(pod, not REPORT_DELAY_S <= elapsed < for_s)

        self.cluster.kube.fail = update_status

    @property
    def seconds_since_last_restart(self):
        return self.cluster.clock.time - max(self.restarted_at.values())


@pytest.fixture
def cluster(tmp_path, simulation):
    return create_cluster(tmp_path, METALK8S)


@pytest.fixture
def proxies(cluster):
    return Proxies(cluster)


def list_unrecovered(report):
    return [note["node"] for note in report["note_details"] if note["code"] == UNRECOVERED]


@pytest.mark.parametrize(
    ("node", "component"),
    [("boot", "kube-controller-manager"), ("cp-2", "kube-scheduler"), ("w-1", "apiserver-proxy")],
)
def test_run_waits_for_a_pod_whose_restart_is_reported_late(cluster, proxies, node, component):
    proxies.disrupt(node, f"{component}-{node}", for_s=40)

    report = cluster.remove("cp-1")

    assert (report["retcode"], list_unrecovered(report)) == (0, [])
    assert 40 <= proxies.seconds_since_last_restart < 45


@pytest.mark.parametrize("fault", ["unready Pod", "missing proxy Pod", "kubelet cut off"])
def test_node_that_does_not_recover_is_named(cluster, proxies, fault):
    def break_node(request):
        if "cp-2" not in proxies.restarted_at:
            return
        if fault == "unready Pod":
            proxies.set_ready("kube-scheduler-cp-2", False)
        elif fault == "missing proxy Pod":
            proxies.pods.pop("apiserver-proxy-cp-2", None)
        else:
            cluster.kube.dead_kubelets.add("cp-2")

    cluster.kube.fail = break_node

    report = cluster.remove("cp-1")

    assert (report["retcode"], list_unrecovered(report)) == (8, ["cp-2"])


def test_api_error_during_the_wait_is_reported(cluster, proxies):
    def reject_pod_lists(request):
        if "w-1" in proxies.restarted_at and "/pods" in request:
            raise UnreachableError("no route to the API")

    cluster.kube.fail = reject_pod_lists

    report = cluster.remove("cp-1")

    assert list_unrecovered(report) == ["cp-2", "boot", "w-1"]
    assert sum("no route to the API" in note for note in report["notes"]) == 3


def test_stop_request_ends_the_wait(cluster, proxies):
    proxies.disrupt("boot", "kube-scheduler-boot", for_s=math.inf)
    cluster.after(40, cluster.request_stop)

    report = cluster.remove("cp-1")

    assert len(proxies.restarted_at) == 3
    assert proxies.seconds_since_last_restart < 60
    assert (report["retcode"], list_unrecovered(report)) == (10, [])


def test_pod_that_was_down_before_is_not_waited_for(cluster, proxies):
    proxies.set_ready("kube-scheduler-cp-2", False)
    assert cluster.remove("cp-1")["retcode"] == 0


@pytest.mark.parametrize("is_declared", [True, False])
def test_plan_lists_the_restarts(cluster, proxies, is_declared):
    if not is_declared:
        del cluster.pillar["nodes"]["cp-1"]
    plan = cluster.remove("cp-1", dry_run=True)

    assert cluster.remove("cp-1")["retcode"] == 0
    assert list(proxies.restarted_at) == ["cp-2", "boot", "w-1"]
    names = ["boot", "cp-2", "w-1"]
    assert plan["pending_work"] == {"update-api-proxy": names, "restart-api-proxy": names}


def test_api_that_never_returns_fails_the_removal(cluster, proxies):
    def cut_off(request):
        if "boot" in proxies.restarted_at:
            raise UnreachableError("connection refused")

    cluster.kube.fail = cut_off

    assert cluster.remove("cp-1")["retcode"] == 8
    assert "w-1" not in proxies.restarted_at


def test_removal_of_an_undeclared_master_fails_until_the_minions_respond(cluster, proxies):
    del cluster.pillar["nodes"]["cp-1"]
    with mock.patch.object(cluster.minions, "find", return_value=None):
        assert [cluster.remove("cp-1")["retcode"] for _ in range(2)] == [8, 8]

    report = cluster.remove("cp-1")

    assert (report["retcode"], report["unchanged"], len(proxies.restarted_at)) == (0, False, 3)
    assert cluster.remove("cp-1")["unchanged"] is True


def test_late_restart_of_the_proxy_that_the_run_uses_is_tolerated(cluster, proxies):
    def cut_off(request):
        elapsed = cluster.clock.time - proxies.restarted_at.get("boot", math.inf)
        if 0 <= elapsed < 13 and "/nodes/" in request:
            raise UnreachableError("connection refused")

    cluster.kube.fail = cut_off

    assert (cluster.remove("cp-1")["retcode"], len(proxies.restarted_at)) == (0, 3)


def test_pod_that_was_down_before_an_incomplete_update_is_not_waited_for(cluster, proxies):
    proxies.set_ready("kube-scheduler-cp-2", False)
    proxies.disrupt("cp-2", "apiserver-proxy-cp-2", for_s=math.inf)
    assert cluster.remove("cp-1")["retcode"] == 8

    proxies.disrupt("cp-2", "apiserver-proxy-cp-2", for_s=0)

    assert cluster.remove("cp-1")["retcode"] == 0
    assert not metalk8s_proxies.is_restarting(cluster.node("cp-2"))


def test_proxy_that_stays_outdated_points_to_the_mine(cluster, proxies):
    cluster.minions.mine["cp-2"] = "192.0.2.99"

    report = cluster.remove("cp-1")

    assert report["retcode"] == 8
    assert any("mine.update" in note for note in report["notes"])


def test_hint_unblocks_the_update_if_a_restarted_node_is_dead(cluster, proxies):
    annotation = metalk8s_proxies.RESTART_ANNOTATION
    cluster.node("w-1")["metadata"]["annotations"][annotation] = ""
    cluster.power_off("w-1")
    notes = cluster.remove("cp-1")["notes"]
    assert any(f"annotate node w-1 {annotation}-" in note for note in notes)

    del cluster.node("w-1")["metadata"]["annotations"][annotation]

    assert (cluster.remove("cp-1")["retcode"], list(proxies.restarted_at)) == (0, ["cp-2", "boot"])


def test_proxies_are_reloaded_before_the_api_server_stops(cluster):
    cluster.power_off("w-1")
    reloaded_in_time = set()

    def observe(request):
        if not cluster.machine("cp-1").modes:
            reloaded_in_time.update(cluster.nodes_with("proxy reloaded"))

    cluster.kube.fail = observe

    report = cluster.remove("cp-1")

    assert (report["retcode"], reloaded_in_time) == (0, {"cp-2", "boot"})
    assert "api-proxies-skipped" in [note["code"] for note in report["note_details"]]


def test_unread_proxy_is_reported_even_if_no_other_lists_the_master(cluster):
    for name in ("boot", "cp-2"):
        cluster.machine(name).proxy.remove(cluster.addresses["cp-1"])
    cluster.power_off("w-1")

    report = cluster.remove("cp-1")

    assert "api-proxies-skipped" in [note["code"] for note in report["note_details"]]

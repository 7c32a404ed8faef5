"""The Pod test overlaps the deployment and the wait for the monitor, and no verdict changes."""

import mock
import pytest

from metalk8s_expand.cluster.health.pod_network import NETWORK_CONDITIONS
from metalk8s_expand.operations.expansion.verify.pod_verification import NodeTrial
from metalk8s_expand.platform.errors import UnreachableError
from tests.simulation.cluster import Cluster

pytestmark = pytest.mark.heavy


@pytest.fixture
def site(metalk8s: Cluster) -> Cluster:
    """Return a monitored cluster, in which the monitor of the declared w-1 does not report."""
    metalk8s.monitor_pod_network()
    metalk8s.declare("w-1", pod_network=None)
    return metalk8s


def report_after(site, seconds, status, before=lambda: None):
    def report():
        before()
        site.behaviors["w-1"].pod_network = status
        site.controllers.report_pod_network("w-1", status)

    site.when(lambda: site.nodes_with("kubelet started"), lambda: site.after(seconds, report))


def test_pods_run_once_before_the_monitor_reports(site):
    network = site.kube.pod_network
    seen = []
    report_after(site, 25, "False", lambda: seen.append(len(network.created_pods)))

    assert site.expand()["ok"]
    assert (seen, len(network.created_pods), network.pods) == ([2], 2, {})


def test_no_pods_run_without_the_probe(site):
    report_after(site, 25, "False")

    assert site.expand(probe=False)["ok"]
    assert not site.kube.pod_network.created_pods


@pytest.mark.parametrize("fault", [None, "sandbox"])
def test_verdict_of_the_monitor_comes_first(site, fault):
    site.kube.pod_network.faults["w-1"] = fault
    report_after(site, 25, "True")

    [node] = site.expand()["nodes"]

    assert node["error"]["code"] == "pod-network-unavailable"
    assert NETWORK_CONDITIONS[0] in node["error"]["problems"][0]
    assert site.node("w-1")["spec"]["unschedulable"]
    assert not site.kube.pod_network.pods


@pytest.mark.parametrize(("recovers", "retcode"), [(True, 0), (False, 8)])
def test_failure_long_before_the_report_is_tested_again(site, recovers, retcode):
    faults = site.kube.pod_network.faults
    faults["w-1"] = "runtime"
    report_after(site, 115, "False", faults.clear if recovers else lambda: None)

    assert site.expand()["retcode"] == retcode


def test_old_pass_does_not_vouch_for_a_node_that_has_broken_since(site):
    report_after(
        site, 100, "False", lambda: site.kube.pod_network.faults.update({"w-1": "runtime"})
    )

    assert site.expand()["nodes"][0]["error"]["code"] == "probe-failed"


def test_earlier_outage_of_dns_does_not_excuse_a_broken_infra_node(metalk8s):
    metalk8s.monitor_pod_network()
    metalk8s.declare("infra-1", pod_network=None)
    faults = metalk8s.kube.pod_network.faults
    faults["*"] = "dns"

    def report():
        faults.update({"*": None, "infra-1": "runtime"})
        metalk8s.behaviors["infra-1"].pod_network = "False"
        metalk8s.controllers.report_pod_network("infra-1", "False")

    metalk8s.when(
        lambda: metalk8s.nodes_with("kubelet started"), lambda: metalk8s.after(110, report)
    )

    assert metalk8s.expand()["nodes"][0]["error"]["code"] == "probe-failed"
    assert metalk8s.node("infra-1")["spec"]["unschedulable"]


def test_node_that_cannot_be_tested_yet_is_checked_once_a_second(clock):
    early = NodeTrial(mock.MagicMock(run=mock.Mock(clock=clock)), mock.Mock())
    can_start = mock.Mock(return_value=False)

    for _ in range(20):
        early.advance(can_start)
        clock.sleep(0.5)

    assert can_start.call_count == 10


def list_hosts_of_test_pods(cluster):
    return [pod["spec"]["nodeName"] for pod in cluster.kube.pod_network.created_pods]


def during_deployment(cluster, action):
    cluster.when(lambda: cluster.kube.pod_network.pods, action)


def test_only_the_pod_of_the_peer_starts_during_the_deployment(metalk8s):
    metalk8s.declare("w-1")
    seen = []
    metalk8s.when(
        lambda: metalk8s.nodes_with("kubelet started"),
        lambda: seen.extend(list_hosts_of_test_pods(metalk8s)),
    )

    assert metalk8s.expand(probe=True)["ok"]
    [peer] = seen
    assert list_hosts_of_test_pods(metalk8s) == [peer, "w-1"]


@pytest.mark.parametrize("change", ["cordon", "delete"])
def test_peer_that_is_no_longer_usable_is_replaced(metalk8s, change):
    metalk8s.add("w-0")
    metalk8s.declare("w-1")
    network = metalk8s.kube.pod_network
    network.created_pods.clear()
    changes = {
        "cordon": lambda: metalk8s.cordon(*list_hosts_of_test_pods(metalk8s)),
        "delete": network.pods.clear,
    }
    during_deployment(metalk8s, changes[change])

    report = metalk8s.expand("w-1")

    first_peer, second_peer, node = list_hosts_of_test_pods(metalk8s)
    assert (report["ok"], report["untested"], node) == (True, [], "w-1")
    assert (first_peer == second_peer) == (change == "delete")
    assert (network.pods, network.services) == ({}, {})


def test_stopped_run_deletes_the_pod_of_the_peer(metalk8s):
    metalk8s.declare("w-1")
    during_deployment(metalk8s, metalk8s.request_stop)

    assert not metalk8s.expand()["ok"]
    network = metalk8s.kube.pod_network
    assert (bool(network.created_pods), network.pods, network.services) == (True, {}, {})


def put_pod(site, name, namespace, app, phase):
    metadata = {"name": name, "namespace": namespace, "labels": {"app": app}}
    site.kube.put_pod({"metadata": metadata, "status": {"phase": phase}}, "w-1")


def put_pods_after_kubelet_start(site):
    def put():
        put_pod(site, "waiting", "metalk8s-monitoring", "node-problem-detector", "Pending")
        put_pod(site, "running", "metalk8s-monitoring", "node-problem-detector", "Running")
        put_pod(site, "other-app", "metalk8s-monitoring", "exporter", "Pending")
        put_pod(site, "other-namespace", "default", "node-problem-detector", "Pending")

    site.when(lambda: site.nodes_with("kubelet started"), put)


MONITOR_PATCH = "PATCH /api/v1/namespaces/metalk8s-monitoring/pods/waiting"


def test_only_a_pending_monitor_is_annotated_and_only_once(site):
    put_pods_after_kubelet_start(site)
    report_after(site, 25, "False")

    assert site.expand()["ok"]
    assert [write for write in site.kube.writes if "/pods/" in write] == [MONITOR_PATCH]


def test_monitor_that_cannot_be_annotated_is_awaited(site):
    put_pods_after_kubelet_start(site)
    report_after(site, 25, "False")
    patch = site.kube.merge_patch
    denied = []

    def deny_pods(path, body):
        if "/pods/" in path:
            denied.append(path)
            raise UnreachableError("forbidden")
        return patch(path, body)

    with mock.patch.object(site.kube, "merge_patch", deny_pods):
        assert site.expand()["ok"]
    assert len(denied) == 1

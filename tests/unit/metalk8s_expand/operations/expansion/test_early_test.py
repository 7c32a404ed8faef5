"""The Pod test overlaps the wait for the Pod network's monitor, without changing any verdict."""

import mock
import pytest

from metalk8s_expand.operations.expansion.verify.early_test import EarlyTest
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
    early = EarlyTest(mock.Mock(), clock)
    can_start = mock.Mock(return_value=False)

    for _ in range(20):
        early.advance(can_start)
        clock.sleep(0.5)

    assert can_start.call_count == 10

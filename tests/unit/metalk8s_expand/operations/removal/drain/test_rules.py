"""A drain evicts the right Pods."""

from __future__ import annotations

from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name, select_pods_to_evict
from tests.fakes.pods import pod


def test_drain_leaves_out_static_and_daemonset_pods() -> None:
    mirror = pod("mirror", "Node", metadata={"annotations": {drain_rules.MIRROR_ANNOTATION: "x"}})
    pods = [pod("a"), pod("ds", "DaemonSet"), mirror, pod("done", "DaemonSet", phase="Failed")]
    assert [format_pod_name(selected) for selected in select_pods_to_evict(pods)] == [
        "ns/a",
        "ns/done",
    ]

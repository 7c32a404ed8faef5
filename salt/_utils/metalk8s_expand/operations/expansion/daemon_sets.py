"""Find the DaemonSets whose Pod is missing on a node."""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.placement import list_blocking_taints, selects_node
from metalk8s_expand.platform.kubernetes.objects import (
    DaemonSetObject,
    NodeObject,
    PodObject,
    PodSpec,
    get_name,
)

# The DaemonSet controller adds tolerations for these taints to each of its Pods.
_ALWAYS_TOLERATED = {
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
}


def find_missing(
    node: NodeObject, daemon_sets: Iterable[DaemonSetObject], pods: Iterable[PodObject]
) -> list[str]:
    """Return the names of the DaemonSets that should have a Pod among ``pods``, but do not.

    A DaemonSet that has no Pods on any node is ignored, because the new node is not the cause.
    """
    present = {
        owner.get("name")
        for pod in pods
        for owner in pod["metadata"].get("ownerReferences") or ()
        if owner.get("kind") == "DaemonSet"
    }
    return [
        get_name(each)
        for each in daemon_sets
        if get_name(each) not in present and not is_terminating(each)
        if (each.get("status") or {}).get("currentNumberScheduled")
        if _can_run_on(each["spec"]["template"]["spec"], node)
    ]


def _can_run_on(pod_spec: PodSpec, node: NodeObject) -> bool:
    blocking = list_blocking_taints(pod_spec, node)
    taints = {(taint.get("key"), taint.get("effect")) for taint in blocking}
    may_bind = pod_spec.get("nodeName") in (None, get_name(node))
    return may_bind and selects_node(pod_spec, node) and taints <= _ALWAYS_TOLERATED

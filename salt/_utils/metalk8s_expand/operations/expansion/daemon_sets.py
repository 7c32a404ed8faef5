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
    present = set()
    for pod in pods:
        for owner in pod["metadata"].get("ownerReferences") or ():
            if owner.get("kind") == "DaemonSet":
                present.add(owner.get("name"))

    missing = []
    for daemon_set in daemon_sets:
        name = get_name(daemon_set)
        if name in present or is_terminating(daemon_set):
            continue
        has_pods = (daemon_set.get("status") or {}).get("currentNumberScheduled")
        if has_pods and _can_run_on(daemon_set["spec"]["template"]["spec"], node):
            missing.append(name)
    return missing


def _can_run_on(pod_spec: PodSpec, node: NodeObject) -> bool:
    """Return whether the Pod's node name, selector, affinity and tolerations allow this Node."""
    if pod_spec.get("nodeName") not in (None, get_name(node)):
        return False
    taints = {
        (taint.get("key"), taint.get("effect")) for taint in list_blocking_taints(pod_spec, node)
    }
    return selects_node(pod_spec, node) and taints <= _ALWAYS_TOLERATED

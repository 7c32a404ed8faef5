"""Find the DaemonSets whose Pod is missing on a node."""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import (
    DaemonSetObject,
    NodeObject,
    PodObject,
    PodSpec,
    TaintData,
    Toleration,
)
from metalk8s_expand.nodes.selectors import COMPARISONS, compare_numbers, matches_any_term
from metalk8s_expand.nodes.termination import is_terminating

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
    if not (pod_spec.get("nodeSelector") or {}).items() <= get_labels(node).items():
        return False
    affinity = (pod_spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution")
    if required and not matches_any_term(node, required.get("nodeSelectorTerms") or ()):
        return False
    tolerations = pod_spec.get("tolerations") or ()
    taints = (node.get("spec") or {}).get("taints") or ()
    return all(_is_tolerated(taint, tolerations) for taint in taints)


def _is_tolerated(taint: TaintData, tolerations: Iterable[Toleration]) -> bool:
    key = taint.get("key")
    effect = taint.get("effect")
    if effect == "PreferNoSchedule" or (key, effect) in _ALWAYS_TOLERATED:
        return True
    for toleration in tolerations:
        matches_key = toleration.get("key") in (None, "", key)
        matches_effect = toleration.get("effect") in (None, "", effect)
        if matches_key and matches_effect and _matches_value(toleration, taint.get("value", "")):
            return True
    return False


def _matches_value(toleration: Toleration, taint_value: str) -> bool:
    operator_name = toleration.get("operator", "Equal")
    value = toleration.get("value", "")
    # Tolerations can have these operators since Kubernetes 1.35, behind a feature gate.
    if operator_name in COMPARISONS:
        return compare_numbers(taint_value, operator_name, value)
    return operator_name == "Exists" or value == taint_value

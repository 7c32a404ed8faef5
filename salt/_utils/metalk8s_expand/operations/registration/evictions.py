"""Predict which Pods a change to a deployed node evicts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import drain_rules, selectors
from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.roles import Taint
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_annotations
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.platform.sanitize import sanitize

EVICTION_CODE = "evicts-pods"


@dataclass(frozen=True)
class NodeUpdate:
    """What a command is about to do to a deployed node."""

    node: NodeSpec
    changes: Sequence[Change]
    drains: bool = False

    @property
    def evicting_taints(self) -> list[Taint]:
        paths = {change.path for change in self.changes}
        return [
            taint
            for taint in self.node.taints
            if taint.effect == "NoExecute" and f"spec.taints[{taint.key}:{taint.effect}]" in paths
        ]

    @property
    def lost_labels(self) -> set[str]:
        """The keys of the labels that are removed or get another value."""
        prefix = "metadata.labels["
        return {
            change.path.removeprefix(prefix).removesuffix("]")
            for change in self.changes
            if change.path.startswith(prefix) and change.found is not None
        }


def predict_evictions(kube: Kube, updates: Iterable[NodeUpdate]) -> list[Problem]:
    """Return one warning for each node on which Pods will stop."""
    predictions = {update.node.name: _list_evicted(kube, update) for update in updates}
    if not any(pods for by_cause in predictions.values() for pods in by_cause.values()):
        return []
    return [
        label_with_node(
            EVICTION_CODE, name, "; ".join(_describe(*each) for each in by_cause.items())
        )
        for name, by_cause in predictions.items()
        if by_cause
    ]


def _list_evicted(kube: Kube, update: NodeUpdate) -> dict[str, list[PodObject]]:
    """Return the Pods by cause. A drain or a taint counts without Pods, because some may arrive."""
    taints, labels = update.evicting_taints, update.lost_labels
    if not (update.drains or taints or labels):
        return {}
    pods = list(filter(_can_be_evicted, kube.list_cached_pods(update.node.name)))
    evicted = {}
    if update.drains:
        evicted["the drain in its deployment"] = drain_rules.select_pods_to_evict(pods)
    for taint in taints:
        evicted[f"the declared taint {taint.key}:NoExecute ignores disruption budgets, and"] = [
            pod
            for pod in pods
            if not selectors.tolerates_forever(pod.get("spec") or {}, taint.as_dict())
        ]
    # Other Pods keep running on a Node that no longer matches their selector.
    for pod in drain_rules.select_daemon_set_pods(pods):
        if needed := labels.intersection((pod.get("spec") or {}).get("nodeSelector") or ()):
            evicted.setdefault(f"the change of the label {min(needed)}", []).append(pod)
    return evicted


def _can_be_evicted(pod: PodObject) -> bool:
    is_static = drain_rules.MIRROR_ANNOTATION in get_annotations(pod)
    return not (is_static or drain_rules.has_finished(pod) or is_terminating(pod))


def _describe(cause: str, pods: Sequence[PodObject]) -> str:
    if not pods:
        return f"{cause} may evict Pods that move there during the run"
    names = sorted(sanitize(drain_rules.format_pod_name(pod)) for pod in pods)
    return f"{cause} evicts {format_count(len(names), 'Pod')}: {format_first_names(names)}"

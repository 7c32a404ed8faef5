"""Predict which Pods of the departing nodes no remaining node can take.

This is an estimate. It ignores Pod affinity, topology spread and host ports.
"""

from __future__ import annotations

import json
import operator
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypedDict

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import is_cordoned
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.platform.kubernetes import objects
from metalk8s_expand.platform.kubernetes.objects import (
    Container,
    LabelSelector,
    NodeObject,
    NodeSelectorRequirement,
    NodeSelectorTerm,
    PodObject,
    PodSpec,
    TaintData,
    Toleration,
    get_labels,
    get_metadata,
    get_name,
    get_taints,
)

# The Pods of only this many Nodes are read for each departing node, so that the cost does not grow
# with the cluster. Any further Node is assumed to be empty.
MAX_NODES_TO_READ = 30

_Kind = Literal["requests", "limits"]

CAUSES = {
    "node-selector": "no other node matches its node selector or node affinity",
    "taints": "the matching nodes are tainted, cordoned or not Ready",
    "anti-affinity": "its anti-affinity excludes the matching nodes",
    "resources": "the matching nodes have no room for its requests",
}

COMPARISONS = {"Gt": operator.gt, "Lt": operator.lt}


class UnschedulablePod(TypedDict):
    """A Pod whose replacement no other node can take, as it appears in JSON output."""

    pod: str
    # A key of ``CAUSES``.
    cause: str


class Placement(NamedTuple):
    unschedulable: list[UnschedulablePod]
    # Each Pod that the scheduler would preempt, with the evicted Pod that sets this off.
    victims: list[tuple[PodObject, PodObject]]


def predict_placement(
    pods: Sequence[PodObject],
    other_nodes: Sequence[NodeObject],
    list_pods: Callable[[str], Iterable[PodObject]],
) -> Placement:
    """Assign each Pod to the first Node that fits, or else in the place of less important Pods.

    ``list_pods`` returns the Pods on the Node with a given name.
    """
    loads: dict[str, _NodeLoad] = {}
    sources = {(pod.get("spec") or {}).get("nodeName") for pod in pods}

    def read_load(node: NodeObject) -> _NodeLoad:
        name = get_name(node)
        if name not in loads:
            may_read = len(loads) < MAX_NODES_TO_READ * len(sources)
            loads[name] = _NodeLoad(node, list_pods(name) if may_read else ())
        return loads[name]

    result = Placement([], [])
    origins = {drain_rules.format_pod_name(pod): pod for pod in pods}
    waiting = list(pods)
    while choices := _list_choices(filter(drain_rules.will_be_replaced, waiting), other_nodes):
        waiting = []
        # Pods with few choices go first, so that their peers do not take their room.
        choices.sort(key=lambda choice: (-_get_priority(choice[0]), len(choice[1])))
        for pod, nodes in choices:
            name = drain_rules.format_pod_name(pod)
            victims = _place(pod, map(read_load, nodes))
            if victims is None:
                cause = _explain(pod, list(map(read_load, nodes)), other_nodes)
                result.unschedulable.append({"pod": name, "cause": cause})
            for victim in victims or ():
                waiting.append(victim)
                origin = origins.setdefault(drain_rules.format_pod_name(victim), origins[name])
                result.victims.append((victim, origin))
    return result


def _place(pod: PodObject, loads: Iterable[_NodeLoad]) -> list[PodObject] | None:
    """Return the Pods that give way to this one, or None if no Node takes it."""
    requests = sum_resources(pod)
    full = []
    for load in loads:
        if load.has_room_for(requests) and not load.repels(pod):
            load.add(pod)
            return []
        full.append(load)
    options = [(victims, load) for load in full if (victims := load.find_victims(pod))]
    if not options or (pod.get("spec") or {}).get("preemptionPolicy") == "Never":
        return None
    victims, load = min(options, key=lambda each: (_get_priority(each[0][0]), len(each[0])))
    load.replace(victims, pod)
    return victims


def _explain(pod: PodObject, admitting: Sequence[_NodeLoad], nodes: Sequence[NodeObject]) -> str:
    if not admitting:
        matches = (selects_node(pod.get("spec") or {}, node) for node in nodes)
        return "taints" if any(matches) else "node-selector"
    return "anti-affinity" if all(load.repels(pod) for load in admitting) else "resources"


def _get_priority(pod: PodObject) -> int:
    return (pod.get("spec") or {}).get("priority", 0)


def _list_choices(
    pods: Iterable[PodObject], nodes: Sequence[NodeObject]
) -> list[tuple[PodObject, list[NodeObject]]]:
    """Pair each Pod with the Nodes that admit it. Pods with equal constraints share one search."""
    ready_nodes = list(filter(health.is_ready, nodes))
    admitting: dict[str, list[NodeObject]] = {}
    choices = []
    for pod in pods:
        spec = pod.get("spec") or {}
        node_affinity = (spec.get("affinity") or {}).get("nodeAffinity")
        constraints = json.dumps([spec.get("nodeSelector"), node_affinity, spec.get("tolerations")])
        if constraints not in admitting:
            admitting[constraints] = [node for node in ready_nodes if _admits(node, pod)]
        choices.append((pod, admitting[constraints]))
    return choices


def _admits(node: NodeObject, pod: PodObject) -> bool:
    if is_cordoned(node) and not drain_rules.tolerates_cordon(pod):
        return False
    spec = pod.get("spec") or {}
    return selects_node(spec, node) and not list_blocking_taints(spec, node)


class _NodeLoad:
    """The Pods on a Node, and the resources that they leave."""

    def __init__(self, node: NodeObject, pods: Iterable[PodObject]) -> None:
        self._node = node
        self._free = objects.parse_resources((node.get("status") or {}).get("allocatable"))
        self._is_capacity_known = bool(self._free)
        self._pods: list[PodObject] = []
        # The few that have an anti-affinity.
        self._averse: list[PodObject] = []
        for pod in pods:
            if not drain_rules.has_finished(pod) and not is_terminating(pod):
                self.add(pod)

    def add(self, pod: PodObject) -> None:
        self._pods.append(pod)
        if _list_aversions(pod):
            self._averse.append(pod)
        self._free -= sum_resources(pod)

    def replace(self, victims: Sequence[PodObject], pod: PodObject) -> None:
        for victim in victims:
            self._pods.remove(victim)
            self._free += sum_resources(victim)
        self._averse = list(filter(_list_aversions, self._pods))
        self.add(pod)

    def find_victims(self, pod: PodObject) -> list[PodObject]:
        """Return the Pods that the scheduler would preempt here, the most important one first.

        It takes all Pods of a lower priority away, and puts back those that still fit.
        """
        lower = [each for each in self._pods if _get_priority(each) < _get_priority(pod)]
        if not lower:
            return []
        kept = [each for each in self._pods if _get_priority(each) >= _get_priority(pod)]
        trial = _NodeLoad(self._node, kept)
        if not trial.has_room_for(sum_resources(pod)) or trial.repels(pod):
            return []
        trial.add(pod)
        victims = []
        for each in sorted(lower, key=_get_priority, reverse=True):
            if trial.has_room_for(sum_resources(each)) and not trial.repels(each):
                trial.add(each)
            else:
                victims.append(each)
        return victims

    def has_room_for(self, requests: Counter[str]) -> bool:
        return not self._is_capacity_known or requests <= self._free

    def repels(self, pod: PodObject) -> bool:
        if _list_aversions(pod) and any(self._avoids(pod, other) for other in self._pods):
            return True
        return any(self._avoids(other, pod) for other in self._averse)

    def _avoids(self, pod: PodObject, other: PodObject) -> bool:
        """Return whether the anti-affinity of ``pod`` forbids sharing this Node with ``other``."""
        namespace = get_metadata(other)["namespace"]
        for term in _list_aversions(pod):
            # The labels of namespaces are unknown, so only an empty selector counts as a match.
            default = [] if "namespaceSelector" in term else [get_metadata(pod)["namespace"]]
            namespaces = term.get("namespaces") or default
            if (
                (namespace in namespaces or term.get("namespaceSelector") == {})
                and term.get("topologyKey") in get_labels(self._node)
                and "labelSelector" in term
                and matches_labels(term["labelSelector"], get_labels(other))
            ):
                return True
        return False


def _list_aversions(pod: PodObject) -> Sequence[objects.PodAffinityTerm]:
    anti_affinity = ((pod.get("spec") or {}).get("affinity") or {}).get("podAntiAffinity") or {}
    return anti_affinity.get("requiredDuringSchedulingIgnoredDuringExecution") or ()


def sum_resources(pod: PodObject, kind: _Kind = "requests") -> Counter[str]:
    """Return a Pod's effective requests or limits, in thousandths."""
    spec = pod.get("spec") or {}
    running: Counter[str] = Counter()
    peak = _read_resources(spec, kind)
    for container in spec.get("initContainers") or ():
        peak |= running + _read_resources(container, kind)
        # A sidecar keeps running next to all later containers.
        if container.get("restartPolicy") == "Always":
            running += _read_resources(container, kind)
    for container in spec.get("containers") or ():
        running += _read_resources(container, kind)
    return (running | peak) + objects.parse_resources({**(spec.get("overhead") or {}), "pods": "1"})


def _read_resources(owner: Container | PodSpec, kind: _Kind) -> Counter[str]:
    return objects.parse_resources((owner.get("resources") or {}).get(kind))


def matches_any_term(node: NodeObject, terms: Iterable[NodeSelectorTerm]) -> bool:
    return any(_matches_term(node, term) for term in terms)


def selects_node(pod_spec: PodSpec, node: NodeObject) -> bool:
    """Return whether a Pod's node selector and required node affinity allow this Node."""
    if not (pod_spec.get("nodeSelector") or {}).items() <= get_labels(node).items():
        return False
    affinity = (pod_spec.get("affinity") or {}).get("nodeAffinity") or {}
    required = affinity.get("requiredDuringSchedulingIgnoredDuringExecution")
    return not required or matches_any_term(node, required.get("nodeSelectorTerms") or ())


def matches_labels(selector: LabelSelector, labels: Mapping[str, str]) -> bool:
    if not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    return all(_satisfies(labels, each) for each in selector.get("matchExpressions") or ())


def list_blocking_taints(pod_spec: PodSpec, node: NodeObject) -> list[TaintData]:
    """Return the Node's taints that keep the scheduler from binding this Pod to it."""
    tolerations = pod_spec.get("tolerations") or ()
    return [taint for taint in get_taints(node) if not _is_tolerated(taint, tolerations)]


def tolerates_forever(pod_spec: PodSpec, taint: TaintData) -> bool:
    """Return whether a NoExecute taint never evicts the Pod. Only the first match counts."""
    for toleration in pod_spec.get("tolerations") or ():
        if _is_tolerated(taint, [toleration]):
            return toleration.get("tolerationSeconds") is None
    return False


def compare_numbers(left: str, operator_name: str, right: str) -> bool:
    """Apply the operator ``Gt`` or ``Lt``. The result is False unless both sides are integers."""
    try:
        return bool(COMPARISONS[operator_name](int(left), int(right)))
    except ValueError:
        return False


def _matches_term(node: NodeObject, term: NodeSelectorTerm) -> bool:
    """An empty term matches no Node."""
    labels, fields = get_labels(node), {"metadata.name": get_name(node)}
    results = [_satisfies(labels, each) for each in term.get("matchExpressions") or ()]
    results += [_satisfies(fields, each) for each in term.get("matchFields") or ()]
    return bool(results) and all(results)


def _satisfies(attributes: Mapping[str, str], requirement: NodeSelectorRequirement) -> bool:
    actual = attributes.get(requirement["key"])
    values = requirement.get("values") or []
    operator_name = requirement["operator"]
    if operator_name in COMPARISONS:
        return bool(values) and compare_numbers(actual or "", operator_name, values[0])
    result_by_operator = {
        "In": actual in values,
        "NotIn": actual not in values,  # codespell:ignore notin
        "Exists": actual is not None,
        "DoesNotExist": actual is None,
    }
    return result_by_operator.get(operator_name, False)


def _is_tolerated(taint: TaintData, tolerations: Iterable[Toleration]) -> bool:
    return taint.get("effect") == "PreferNoSchedule" or any(
        toleration.get("key") in (None, "", taint.get("key"))
        and toleration.get("effect") in (None, "", taint.get("effect"))
        and _matches_value(toleration, taint.get("value", ""))
        for toleration in tolerations
    )


def _matches_value(toleration: Toleration, taint_value: str) -> bool:
    operator_name = toleration.get("operator", "Equal")
    value = toleration.get("value", "")
    # Tolerations can have these operators since Kubernetes 1.35, behind a feature gate.
    if operator_name in COMPARISONS:
        return compare_numbers(taint_value, operator_name, value)
    return operator_name == "Exists" or value == taint_value

"""Evaluate selectors and tolerations as the scheduler does."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping

from metalk8s_expand.platform.kubernetes.objects import (
    LabelSelector,
    NodeObject,
    NodeSelectorRequirement,
    NodeSelectorTerm,
    PodSpec,
    TaintData,
    Toleration,
    get_labels,
    get_name,
    get_taints,
)

COMPARISONS = {"Gt": operator.gt, "Lt": operator.lt}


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

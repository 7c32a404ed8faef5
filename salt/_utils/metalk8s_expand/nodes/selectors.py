"""Evaluate node selector terms as the scheduler does."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import (
    NodeObject,
    NodeSelectorRequirement,
    NodeSelectorTerm,
)

COMPARISONS = {"Gt": operator.gt, "Lt": operator.lt}


def matches_any_term(node: NodeObject, terms: Iterable[NodeSelectorTerm]) -> bool:
    """Return whether the Node matches at least one of a NodeSelector's terms."""
    return any(_matches_term(node, term) for term in terms)


def compare_numbers(left: str, operator_name: str, right: str) -> bool:
    """Apply the operator ``Gt`` or ``Lt``. The result is False unless both sides are integers."""
    try:
        return bool(COMPARISONS[operator_name](int(left), int(right)))
    except ValueError:
        return False


def _matches_term(node: NodeObject, term: NodeSelectorTerm) -> bool:
    """Return whether the Node meets all of a term's requirements. An empty term matches no Node."""
    results = []
    for requirement in term.get("matchExpressions") or ():
        results.append(_satisfies(get_labels(node), requirement))
    for requirement in term.get("matchFields") or ():
        results.append(_satisfies({"metadata.name": get_name(node)}, requirement))
    return bool(results) and all(results)


def _satisfies(attributes: Mapping[str, str], requirement: NodeSelectorRequirement) -> bool:
    """Evaluate one requirement against a Node's labels or fields."""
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

"""Evaluate node selector terms as the scheduler does."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject

Object = Mapping[str, Any]


_COMPARISONS = {"Gt": operator.gt, "Lt": operator.lt}


def matches_any_term(node: NodeObject, terms: Iterable[Object]) -> bool:
    return any(_matches_term(node, term) for term in terms)


def _matches_term(node: NodeObject, term: Object) -> bool:
    """Evaluate a NodeSelectorTerm as the scheduler does; an empty term matches no Node."""
    fields = {"metadata.name": get_name(node)}
    results = [_satisfies(get_labels(node), item) for item in term.get("matchExpressions") or ()]
    results += [_satisfies(fields, item) for item in term.get("matchFields") or ()]
    return bool(results) and all(results)


def _satisfies(labels: Mapping[str, str], requirement: Object) -> bool:
    actual = labels.get(requirement["key"])
    values = list(requirement.get("values") or ())
    name = requirement["operator"]
    if name in _COMPARISONS:
        try:
            return bool(_COMPARISONS[name](int(actual or ""), int(values[0])))
        except (ValueError, IndexError):
            return False
    return {
        "In": actual in values,
        "NotIn": actual not in values,  # codespell:ignore notin
        "Exists": actual is not None,
        "DoesNotExist": actual is None,
    }.get(name, False)

"""Decide which PersistentVolumes depend on one node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import (
    NodeObject,
)
from metalk8s_expand.nodes.selectors import matches_any_term
from metalk8s_expand.nodes.termination import is_terminating

Object = Mapping[str, Any]


@dataclass(frozen=True)
class PinnedVolume:
    """A bound PersistentVolume that only one node can serve."""

    name: str
    claim_namespace: str
    claim_name: str

    @property
    def claim(self) -> tuple[str, str]:
        """The namespace and name of its PersistentVolumeClaim."""
        return self.claim_namespace, self.claim_name


def is_on_local_disk(volume: Object) -> bool:
    """Return whether a PersistentVolume is a disk or directory of the node that mounts it."""
    spec = volume.get("spec") or {}
    return bool(spec.get("local") or spec.get("hostPath"))


def find_pinned(
    volumes: Iterable[Object], node: NodeObject, other_nodes: Iterable[NodeObject]
) -> list[PinnedVolume]:
    """Return the bound volumes whose node affinity matches this Node and no other.

    The affinity decides, not the kind of volume: CSI drivers such as TopoLVM also use local disks.
    """
    staying = [other for other in other_nodes if not is_terminating(other)]
    pinned = []
    for volume in volumes:
        terms = _affinity_terms(volume)
        if not _is_bound(volume) or not matches_any_term(node, terms):
            continue
        if not any(matches_any_term(other, terms) for other in staying):
            claim = volume["spec"]["claimRef"]
            namespace = claim.get("namespace", "")
            pinned.append(PinnedVolume(get_name(volume), namespace, claim.get("name", "")))
    return sorted(pinned, key=lambda item: item.name)


def infer_deleted_node(name: str, volumes: Iterable[Object]) -> NodeObject:
    """Return a stand-in for a deleted Node, with the labels by which volumes select its name.

    Drivers of local storage label each Node with its own name, under a key of their choice.
    """
    labels = {
        requirement["key"]: name
        for volume in volumes
        for term in _affinity_terms(volume)
        for requirement in term.get("matchExpressions") or ()
        if name in (requirement.get("values") or ())
    }
    return {"metadata": {"name": name, "labels": labels}}


def _affinity_terms(volume: Object) -> list[Object]:
    affinity = (volume.get("spec") or {}).get("nodeAffinity") or {}
    return list((affinity.get("required") or {}).get("nodeSelectorTerms") or ())


def _is_bound(volume: Object) -> bool:
    # A volume keeps its claimRef after the claim has been deleted.
    is_released = (volume.get("status") or {}).get("phase") in ("Released", "Failed")
    claim = (volume.get("spec") or {}).get("claimRef")
    return bool(claim) and not is_released

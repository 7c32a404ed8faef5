"""Decide which PersistentVolumes depend on one node."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TypedDict

from metalk8s_expand.cluster.nodes.selectors import matches_any_term
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.objects import (
    ApiObject,
    NodeObject,
    NodeSelector,
    NodeSelectorTerm,
    get_name,
)


class ClaimReference(TypedDict, total=False):
    namespace: str
    name: str


class VolumeNodeAffinity(TypedDict, total=False):
    required: NodeSelector


class PersistentVolumeSpec(TypedDict, total=False):
    claimRef: ClaimReference
    hostPath: dict[str, str]
    local: dict[str, str]
    nodeAffinity: VolumeNodeAffinity


class PersistentVolumeStatus(TypedDict, total=False):
    phase: str


class PersistentVolumeObject(ApiObject, total=False):
    """The fields of a PersistentVolume that a removal reads."""

    spec: PersistentVolumeSpec
    status: PersistentVolumeStatus


@dataclass(frozen=True)
class PinnedVolume:
    """A bound PersistentVolume whose node affinity matches only one node."""

    name: str
    # The namespace and name of its PersistentVolumeClaim.
    claim: tuple[str, str]


def is_on_local_disk(volume: PersistentVolumeObject) -> bool:
    """Return whether a PersistentVolume is a disk or directory of the node that mounts it."""
    spec = volume.get("spec") or {}
    return bool(spec.get("local") or spec.get("hostPath"))


def find_pinned(
    volumes: Iterable[PersistentVolumeObject], node: NodeObject, other_nodes: Collection[NodeObject]
) -> list[PinnedVolume]:
    """Return the bound volumes whose node affinity matches this Node and no other.

    The affinity decides, not the kind of volume: CSI drivers such as TopoLVM also use local disks.
    """
    pinned = []
    for volume in volumes:
        terms = _get_affinity_terms(volume)
        if not _is_bound(volume) or not matches_any_term(node, terms):
            continue
        if not any(
            matches_any_term(other, terms) for other in other_nodes if not is_terminating(other)
        ):
            claim = volume["spec"]["claimRef"]
            namespace = claim.get("namespace", "")
            pinned.append(PinnedVolume(get_name(volume), (namespace, claim.get("name", ""))))
    return sorted(pinned, key=lambda volume: volume.name)


def infer_deleted_node(name: str, volumes: Iterable[PersistentVolumeObject]) -> NodeObject:
    """Rebuild a minimal object for a deleted Node, to match against the volumes' node affinity.

    Local storage drivers put the node's name in a driver-specific label, and select that label in a
    volume's affinity. The Node's labels are gone, so every affinity key whose values include
    ``name`` is assumed to have been one of its labels.
    """
    labels = {}
    for volume in volumes:
        for term in _get_affinity_terms(volume):
            for requirement in term.get("matchExpressions") or ():
                if name in (requirement.get("values") or ()):
                    labels[requirement["key"]] = name
    return {"metadata": {"name": name, "labels": labels}}


def _get_affinity_terms(volume: PersistentVolumeObject) -> list[NodeSelectorTerm]:
    affinity = (volume.get("spec") or {}).get("nodeAffinity") or {}
    return (affinity.get("required") or {}).get("nodeSelectorTerms") or []


def _is_bound(volume: PersistentVolumeObject) -> bool:
    # A volume keeps its claimRef after the claim has been deleted.
    is_released = (volume.get("status") or {}).get("phase") in ("Released", "Failed")
    return not is_released and bool((volume.get("spec") or {}).get("claimRef"))

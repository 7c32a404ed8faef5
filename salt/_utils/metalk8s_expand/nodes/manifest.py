"""Build the Node object of a declaration, and the smallest patch for an existing Node.

This project owns these fields by their keys: the SSH annotations, the version label, and the
labels and NoSchedule taints of the core roles. It owns every other label or taint while it is
declared, and later if a registration set it (``Owned``). A registration adds and removes only the
fields that this project owns and never changes the other fields of a Node.

Like MetalK8s's template, the Node always has ssh-key-path and ssh-host. The other SSH annotations
are written only if they are not the default.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_mapping, get_uid
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.nodes import roles, ssh_annotations
from metalk8s_expand.nodes.cordon import CORDON_ANNOTATION, has_our_cordon_mark
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]


VERSION_LABEL = "metalk8s.scality.com/version"
OWNED = "metalk8s-expand.scality.com/owned"
# A label, so that one request finds the Nodes whose API proxy does not list every API server.
STALE_PROXY_LABEL = "metalk8s-expand.scality.com/api-proxy-behind"
# A kubelet writes these two when it registers. Without them, no Pod that selects its node by name
# starts, and no volume is attached.
HOSTNAME = "kubernetes.io/hostname"
ATTACHED = "volumes.kubernetes.io/controller-managed-attach-detach"
EXCLUDE_DISRUPTION = "node.kubernetes.io/exclude-disruption"
# MetalK8s sets it on a Node when its deployment begins, and removes it at the end.
IN_PROGRESS_ANNOTATION = "metalk8s.scality.com/version-in-progress"
Identity = tuple[str, str]

_SSH_ANNOTATIONS = frozenset(ssh_annotations.KEYS)
_ROLE_LABELS = frozenset(roles.format_label_keys(roles.CORE))
_ROLE_TAINTS = frozenset((taint.key, taint.effect) for taint in roles.build_taints(roles.CORE))


@dataclass(frozen=True)
class OwnedFields:
    """Labels and taints that earlier registrations set on the Node with this UID.

    Those that this project owns by their keys are not in it. A taint is its key and effect. The
    UID is empty if a registration was interrupted while it created the Node.
    """

    labels: frozenset[str] = frozenset()
    taints: frozenset[Identity] = frozenset()
    uid: str = ""

    def of(self, observed: NodeObject) -> OwnedFields:
        """Return the record, or NOTHING if the observed Node is another Node of the same name."""
        meant = get_uid(observed) == self.uid if self.uid else is_created_by_us(observed)
        return self if meant else NOTHING_OWNED


NOTHING_OWNED = OwnedFields()


@dataclass(frozen=True)
class Change:
    """One difference between the Node and its declaration; None means absent."""

    path: str
    found: str | None
    wanted: str | None

    def __post_init__(self) -> None:
        # An annotation of a Node may hold any text.
        object.__setattr__(self, "path", sanitize(self.path))
        if self.found is not None:
            object.__setattr__(self, "found", sanitize(self.found))

    def as_dict(self) -> dict[str, str | None]:
        return {"path": self.path, "found": self.found, "wanted": self.wanted}


def build_manifest(node: NodeSpec) -> dict[str, Any]:
    """Return the Node of MetalK8s's template; its YAML or JSON is valid input for kubectl."""
    metadata = {
        "name": node.name,
        "annotations": ssh_annotations.build_annotations(node.ssh, node.name),
        "labels": build_desired_labels(node),
    }
    spec = {"spec": {"taints": [taint.as_dict() for taint in node.taints]}} if node.taints else {}
    return {"apiVersion": "v1", "kind": "Node", "metadata": metadata, **spec}


def build_registration(node: NodeSpec) -> dict[str, Any]:
    """Return the manifest plus fields that make the Node safe until its kubelet runs.

    The Node is cordoned, marked as created by this project and excluded from disruption counts. A
    kubelet that already runs never registers, so the Node has what Pods and volumes need of that.
    """
    body = build_manifest(node)
    body["metadata"]["annotations"] |= {OWNED: "true", CORDON_ANNOTATION: "true", ATTACHED: "true"}
    body["metadata"]["labels"] |= {EXCLUDE_DISRUPTION: "", HOSTNAME: node.name}
    body["spec"] = {"unschedulable": True, **body.get("spec", {})}
    return body


def build_desired_labels(node: NodeSpec) -> dict[str, str]:
    return {
        VERSION_LABEL: node.version,
        **dict.fromkeys(roles.format_label_keys(node.roles), ""),
        **node.labels,
    }


def find_drift(
    node: NodeSpec, observed: NodeObject, owned: OwnedFields = NOTHING_OWNED
) -> tuple[Change, ...]:
    """Return the differences in the fields that this project owns; () if the Node matches."""
    metadata = get_mapping(observed, "metadata")
    changes = [
        Change(f"metadata.{section}[{key}]", get_mapping(metadata, section).get(key), wanted)
        for section, to_set in _metadata_to_set(node, observed, owned).items()
        for key, wanted in to_set.items()
    ]
    return (*changes, *_taint_changes(node, observed, owned.of(observed)))


def build_merge_patch(
    node: NodeSpec, observed: NodeObject, owned: OwnedFields = NOTHING_OWNED
) -> dict[str, Any] | None:
    """Return the JSON merge patch of the metadata (None removes a key); None if no change."""
    sections = _metadata_to_set(node, observed, owned)
    changed = {section: keys for section, keys in sections.items() if keys}
    return {"metadata": changed} if changed else None


def build_taints_patch(
    node: NodeSpec, observed: NodeObject, owned: OwnedFields = NOTHING_OWNED
) -> list[dict[str, Any]] | None:
    """Return the JSON Patch of the taints; None if no change.

    Taints are one atomic list that controllers write too. The patch therefore starts with a test
    of the observed list, where null means that the Node has no taints.
    """
    known = owned.of(observed)
    if not _taint_changes(node, observed, known):
        return None
    observed_taints = get_mapping(observed, "spec").get("taints")
    declared = _declared_taints(node)
    wanted = [
        *(taint for taint in observed_taints or () if not _is_ours(taint, declared, known)),
        *(taint.as_dict() for taint in node.taints),
    ]
    test = {"op": "test", "path": "/spec/taints", "value": observed_taints}
    change = (
        {"op": "add", "path": "/spec/taints", "value": wanted}
        if wanted
        else {"op": "remove", "path": "/spec/taints"}
    )
    return [test, change]


def is_self_registered(observed: NodeObject) -> bool:
    """Return whether only a kubelet has made this Node: it has neither a version nor a role.

    A kubelet does that whose first deployment has failed and was rolled back, or whose Node was
    deleted.
    """
    labels = get_mapping(get_mapping(observed, "metadata"), "labels")
    return VERSION_LABEL not in labels and not roles.parse_roles(labels)


def is_created_by_us(observed: NodeObject) -> bool:
    return get_mapping(get_mapping(observed, "metadata"), "annotations").get(OWNED) == "true"


def _metadata_to_set(
    node: NodeSpec, observed: NodeObject, owned: OwnedFields
) -> dict[str, dict[str, str | None]]:
    """Return the annotations and labels that differ, with their new values."""
    labels = get_mapping(get_mapping(observed, "metadata"), "labels")
    ours = _ROLE_LABELS | owned.of(observed).labels
    return {
        "annotations": _annotations_to_set(node, observed),
        "labels": _to_set(labels, build_desired_labels(node), ours),
    }


def _annotations_to_set(node: NodeSpec, observed: NodeObject) -> dict[str, str | None]:
    annotations = get_mapping(get_mapping(observed, "metadata"), "annotations")
    wanted = ssh_annotations.build_annotations(node.ssh, node.name)
    changed = _to_set(annotations, wanted, _SSH_ANNOTATIONS)
    if ssh_annotations.HOST not in annotations:
        return changed
    # An existing Node may leave a default out or state it, as MetalK8s's UI does.
    different = {
        key: value
        for key, value in changed.items()
        if not ssh_annotations.are_equivalent(key, annotations.get(key), value)
    }
    # Earlier versions registered Nodes with the text ``false``, which MetalK8s takes as yes. It is
    # removed before the deployment or with another change: a healthy node is not changed for it.
    if is_created_by_us(observed) and (different or has_our_cordon_mark(observed)):
        different |= {key: None for key in changed if key == ssh_annotations.SUDO}
    return different


def _to_set(
    current: Object, wanted: Mapping[str, str], ours: frozenset[str]
) -> dict[str, str | None]:
    """Return the new value of each key that differs; None removes a key that is not wanted.

    Only keys in ``ours`` are removed.
    """
    dropped = (ours & current.keys()) - wanted.keys()
    changed: dict[str, str | None] = {
        key: value for key, value in wanted.items() if current.get(key) != value
    }
    return changed | dict.fromkeys(sorted(dropped))


def _taint_changes(node: NodeSpec, observed: NodeObject, owned: OwnedFields) -> list[Change]:
    wanted = _declared_taints(node)
    current = {
        _identity(taint): taint.get("value") or ""
        for taint in get_mapping(observed, "spec").get("taints") or ()
        if _is_ours(taint, wanted, owned)
    }
    return [
        Change(f"spec.taints[{':'.join(identity)}]", current.get(identity), wanted.get(identity))
        for identity in {**current, **wanted}
        if current.get(identity) != wanted.get(identity)
    ]


def _declared_taints(node: NodeSpec) -> dict[Identity, str]:
    return {(taint.key, taint.effect): taint.value for taint in node.taints}


def _is_ours(taint: Object, declared: Mapping[Identity, str], owned: OwnedFields) -> bool:
    identity = _identity(taint)
    return identity in _ROLE_TAINTS or identity in declared or identity in owned.taints


def _identity(taint: Object) -> Identity:
    return str(taint.get("key")), str(taint.get("effect"))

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

from metalk8s_expand.domain.node import roles, ssh_annotations
from metalk8s_expand.domain.node.spec import Node
from metalk8s_expand.errors import foreign

VERSION_LABEL = "metalk8s.scality.com/version"
FIELD_MANAGER = "metalk8s-expand"
OWNED = "metalk8s-expand.scality.com/owned"
CORDONED = "metalk8s-expand.scality.com/cordoned"
# A label, so that one request finds the Nodes whose API proxy does not list every API server.
PROXY_BEHIND = "metalk8s-expand.scality.com/api-proxy-behind"
# A kubelet writes these two when it registers. Without them, no Pod that selects its node by name
# starts, and no volume is attached.
HOSTNAME = "kubernetes.io/hostname"
ATTACHED = "volumes.kubernetes.io/controller-managed-attach-detach"
EXCLUDE_DISRUPTION = "node.kubernetes.io/exclude-disruption"
# The manager of fields that Python's Kubernetes client writes, which MetalK8s's states use.
METALK8S_MANAGER = "OpenAPI-Generator"
# MetalK8s sets it on a Node when its deployment begins, and removes it at the end.
IN_PROGRESS = "metalk8s.scality.com/version-in-progress"

Object = Mapping[str, Any]
Identity = tuple[str, str]

_SSH_ANNOTATIONS = frozenset(ssh_annotations.KEYS)
_ROLE_LABELS = frozenset(roles.label_keys(roles.CORE))
_ROLE_TAINTS = frozenset((taint.key, taint.effect) for taint in roles.taints(roles.CORE))


@dataclass(frozen=True)
class Owned:
    """Labels and taints that earlier registrations set on the Node with this UID.

    Those that this project owns by their keys are not in it. A taint is its key and effect. The
    UID is empty if a registration was interrupted while it created the Node.
    """

    labels: frozenset[str] = frozenset()
    taints: frozenset[Identity] = frozenset()
    uid: str = ""

    def of(self, observed: Object) -> Owned:
        """Return the record, or NOTHING if the observed Node is another Node of the same name."""
        meant = uid(observed) == self.uid if self.uid else is_created_by_us(observed)
        return self if meant else NOTHING


NOTHING = Owned()


@dataclass(frozen=True)
class Change:
    """One difference between the Node and its declaration; None means absent."""

    path: str
    found: str | None
    wanted: str | None

    def __post_init__(self) -> None:
        # An annotation of a Node may hold any text.
        object.__setattr__(self, "path", foreign(self.path))
        if self.found is not None:
            object.__setattr__(self, "found", foreign(self.found))

    def as_dict(self) -> dict[str, str | None]:
        return {"path": self.path, "found": self.found, "wanted": self.wanted}


def manifest(node: Node) -> dict[str, Any]:
    """Return the Node of MetalK8s's template; its YAML or JSON is valid input for kubectl."""
    metadata = {
        "name": node.name,
        "annotations": ssh_annotations.to_annotations(node.ssh, node.name),
        "labels": wanted_labels(node),
    }
    spec = {"spec": {"taints": [taint.as_dict() for taint in node.taints]}} if node.taints else {}
    return {"apiVersion": "v1", "kind": "Node", "metadata": metadata, **spec}


def registration(node: Node) -> dict[str, Any]:
    """Return the manifest plus fields that make the Node safe until its kubelet runs.

    The Node is cordoned, marked as created by this project and excluded from disruption counts. A
    kubelet that already runs never registers, so the Node has what Pods and volumes need of that.
    """
    body = manifest(node)
    body["metadata"]["annotations"] |= {OWNED: "true", CORDONED: "true", ATTACHED: "true"}
    body["metadata"]["labels"] |= {EXCLUDE_DISRUPTION: "", HOSTNAME: node.name}
    body["spec"] = {"unschedulable": True, **body.get("spec", {})}
    return body


def wanted_labels(node: Node) -> dict[str, str]:
    return {
        VERSION_LABEL: node.version,
        **dict.fromkeys(roles.label_keys(node.roles), ""),
        **node.labels,
    }


def drift(node: Node, observed: Object, owned: Owned = NOTHING) -> tuple[Change, ...]:
    """Return the differences in the fields that this project owns; () if the Node matches."""
    metadata = _mapping(observed, "metadata")
    changes = [
        Change(f"metadata.{section}[{key}]", _mapping(metadata, section).get(key), wanted)
        for section, to_set in _metadata_to_set(node, observed, owned).items()
        for key, wanted in to_set.items()
    ]
    return (*changes, *_taint_changes(node, observed, owned.of(observed)))


def merge_patch(node: Node, observed: Object, owned: Owned = NOTHING) -> dict[str, Any] | None:
    """Return the JSON merge patch of the metadata (None removes a key); None if no change."""
    sections = _metadata_to_set(node, observed, owned)
    changed = {section: keys for section, keys in sections.items() if keys}
    return {"metadata": changed} if changed else None


def taints_patch(
    node: Node, observed: Object, owned: Owned = NOTHING
) -> list[dict[str, Any]] | None:
    """Return the JSON Patch of the taints; None if no change.

    Taints are one atomic list that controllers write too. The patch therefore starts with a test
    of the observed list, where null means that the Node has no taints.
    """
    known = owned.of(observed)
    if not _taint_changes(node, observed, known):
        return None
    observed_taints = _mapping(observed, "spec").get("taints")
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


def uid(observed: Object) -> str:
    return str(_mapping(observed, "metadata").get("uid") or "")


def is_cordoned_by_us(observed: Object) -> bool:
    """Return whether our registration cordoned the Node; a cordon of an operator is not ours.

    Our mark alone is not proof: an operator may have uncordoned the Node and cordoned it later for
    another reason. The API server records the manager of each field, so the cordon is ours if
    managedFields names no other manager of it.
    """
    others = set(_cordoned_by(observed)) - {FIELD_MANAGER}
    return is_cordoned(observed) and is_marked(observed) and not others


def is_cordoned_by_deployment(observed: Object) -> bool:
    """Return whether a deployment cordoned the Node: our registration, or MetalK8s's states."""
    others = set(_cordoned_by(observed)) - {FIELD_MANAGER}
    return is_cordoned_by_us(observed) or (is_cordoned(observed) and others == {METALK8S_MANAGER})


def foreign_cordon(observed: Object) -> str:
    """Return in words who cordoned the Node, and when.

    The text is empty if the Node is schedulable or our registration cordoned it.
    """
    if not is_cordoned(observed) or is_cordoned_by_us(observed):
        return ""
    others = []
    for manager, moment in sorted(_cordoned_by(observed).items()):
        if manager in ("", FIELD_MANAGER):
            continue
        client = f"the client {manager}"
        if manager == METALK8S_MANAGER:
            client = "MetalK8s's deployment"
        elif manager.partition("-")[0] == "kubectl":
            # Some versions and commands of kubectl add the command to the name.
            client = manager.replace("-", " ")
        others.append(client + (f" at {moment}" if moment else ""))
    return " and ".join(others) or "another client"


def is_cordoned(observed: Object) -> bool:
    """Return whether the Node takes no new Pods."""
    return _mapping(observed, "spec").get("unschedulable") is True


def is_self_registered(observed: Object) -> bool:
    """Return whether only a kubelet has made this Node: it has neither a version nor a role.

    A kubelet does that whose first deployment has failed and was rolled back, or whose Node was
    deleted.
    """
    labels = _mapping(_mapping(observed, "metadata"), "labels")
    return VERSION_LABEL not in labels and not roles.observed_roles(labels)


def is_marked(observed: Object) -> bool:
    """Return whether the Node has the mark of our cordon; an operator may have uncordoned it."""
    return _mapping(_mapping(observed, "metadata"), "annotations").get(CORDONED) == "true"


def is_created_by_us(observed: Object) -> bool:
    return _mapping(_mapping(observed, "metadata"), "annotations").get(OWNED) == "true"


def _cordoned_by(observed: Object) -> dict[str, str]:
    """Return the managers of the cordon, and when each last wrote.

    One manager may have several entries in managedFields.
    """
    managers = {}
    for entry in _mapping(observed, "metadata").get("managedFields") or ():
        if "f:unschedulable" in _mapping(_mapping(entry, "fieldsV1"), "f:spec"):
            managers[foreign(entry.get("manager") or "")] = foreign(entry.get("time") or "")
    return managers


def _metadata_to_set(
    node: Node, observed: Object, owned: Owned
) -> dict[str, dict[str, str | None]]:
    """Return the annotations and labels that differ, with their new values."""
    labels = _mapping(_mapping(observed, "metadata"), "labels")
    ours = _ROLE_LABELS | owned.of(observed).labels
    return {
        "annotations": _annotations_to_set(node, observed),
        "labels": _to_set(labels, wanted_labels(node), ours),
    }


def _annotations_to_set(node: Node, observed: Object) -> dict[str, str | None]:
    annotations = _mapping(_mapping(observed, "metadata"), "annotations")
    wanted = ssh_annotations.to_annotations(node.ssh, node.name)
    changed = _to_set(annotations, wanted, _SSH_ANNOTATIONS)
    if ssh_annotations.HOST not in annotations:
        return changed
    # An existing Node may leave a default out or state it, as MetalK8s's UI does.
    different = {
        key: value
        for key, value in changed.items()
        if not ssh_annotations.mean_the_same(key, annotations.get(key), value)
    }
    # Earlier versions registered Nodes with the text ``false``, which MetalK8s takes as yes. It is
    # removed before the deployment or with another change: a healthy node is not changed for it.
    if is_created_by_us(observed) and (different or is_marked(observed)):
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


def _taint_changes(node: Node, observed: Object, owned: Owned) -> list[Change]:
    wanted = _declared_taints(node)
    current = {
        _identity(taint): taint.get("value") or ""
        for taint in _mapping(observed, "spec").get("taints") or ()
        if _is_ours(taint, wanted, owned)
    }
    return [
        Change(f"spec.taints[{':'.join(identity)}]", current.get(identity), wanted.get(identity))
        for identity in {**current, **wanted}
        if current.get(identity) != wanted.get(identity)
    ]


def _declared_taints(node: Node) -> dict[Identity, str]:
    return {(taint.key, taint.effect): taint.value for taint in node.taints}


def _is_ours(taint: Object, declared: Mapping[Identity, str], owned: Owned) -> bool:
    identity = _identity(taint)
    return identity in _ROLE_TAINTS or identity in declared or identity in owned.taints


def _identity(taint: Object) -> Identity:
    return str(taint.get("key")), str(taint.get("effect"))


def _mapping(parent: Object, key: str) -> Object:
    """Return a section of an API object; {} if it is absent or null."""
    return parent.get(key) or {}

"""Build the Node object for a node in the pillar, and the smallest patch for an existing Node.

Registration changes only the fields that this project owns:

- always: the version label, and the labels and NoSchedule taints of the core roles
  (``roles.CORE``);
- the SSH annotations, except for those in ``list_kept_annotations``;
- any other label or taint that is declared;
- any label or taint that an earlier registration set (see ``OwnedFields``), so that it is removed
  once it is no longer declared.

As in MetalK8s's Node template, the ssh-key-path and ssh-host annotations are always present. The
other SSH annotations are written only if they differ from the default.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.cluster.nodes import roles, ssh_annotations
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION, has_our_cordon_mark
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips
from metalk8s_expand.cluster.nodes.roles import Taint
from metalk8s_expand.cluster.nodes.spec import DEFAULT_KEY_DIRECTORY, NodeSpec
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    TaintData,
    get_annotations,
    get_labels,
    get_taints,
    get_uid,
)
from metalk8s_expand.platform.sanitize import sanitize

VERSION_LABEL = "metalk8s.scality.com/version"
# Newer releases annotate a Node with the version being deployed, and the last one fully deployed.
IN_PROGRESS_ANNOTATION = "metalk8s.scality.com/version-in-progress"
APPLIED_VERSION_ANNOTATION = "metalk8s.scality.com/version-applied"
# The annotation that marks a Node as created by this project.
OWNED_ANNOTATION = "metalk8s-expand.scality.com/owned"
# Marks a Node whose API proxy has an outdated list of API servers. It is a label so that one
# request can find all such Nodes.
STALE_PROXY_LABEL = "metalk8s-expand.scality.com/api-proxy-behind"
# A kubelet sets this label and this annotation when it creates its own Node. Without them, Pods
# that select the node by hostname do not start, and volumes are not attached.
HOSTNAME_LABEL = "kubernetes.io/hostname"
ATTACH_DETACH_ANNOTATION = "volumes.kubernetes.io/controller-managed-attach-detach"
# The label that excludes a Node from the node controller's count of unhealthy Nodes.
EXCLUDE_DISRUPTION_LABEL = "node.kubernetes.io/exclude-disruption"
# The kubelet and the registration set these.
AUTOMATIC_LABELS = (
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "kubernetes.io/arch",
    "kubernetes.io/os",
    EXCLUDE_DISRUPTION_LABEL,
    HOSTNAME_LABEL,
    STALE_PROXY_LABEL,
    VERSION_LABEL,
)
# MetalK8s's deployment sets these on a Node that has no other value.
DEFAULT_LABELS = {
    "topology.kubernetes.io/region": "default",
    "topology.kubernetes.io/zone": "default",
}
# Tells Kubernetes that a node's host is off. Our value marks the taint as that of a removal, so
# registering the node again takes it away.
OUT_OF_SERVICE_TAINT = Taint("node.kubernetes.io/out-of-service", "NoExecute", "metalk8s-expand")

# A taint's key and effect, which together identify it on a Node.
TaintIdentity = tuple[str, str]
# New values for labels or annotations, by key. None removes the key.
_Updates = dict[str, str | None]

_SSH_ANNOTATIONS = frozenset(ssh_annotations.KEYS)
_ROLE_LABELS = frozenset(roles.format_label_keys(roles.CORE))
_ROLE_TAINTS = frozenset((taint.key, taint.effect) for taint in roles.build_taints(roles.CORE))


@dataclass(frozen=True)
class OwnedFields:
    """The custom labels and taints that this project has set on one Node.

    They are removed once they are no longer declared, unlike those that others have set. The fields
    that this project always manages, such as role labels, are not recorded.
    """

    # Label keys.
    labels: frozenset[str] = frozenset()
    taints: frozenset[TaintIdentity] = frozenset()
    # The Node's UID. Empty if the command that was creating the Node was interrupted.
    uid: str = ""

    def restrict_to(self, node_obj: NodeObject) -> OwnedFields:
        """Return nothing if the record is that of a deleted Node with the same name."""
        is_same_node = get_uid(node_obj) == self.uid if self.uid else is_created_by_us(node_obj)
        return self if is_same_node else NOTHING_OWNED


NOTHING_OWNED = OwnedFields()


@dataclass(frozen=True)
class Change:
    """One label, annotation or taint in which a Node differs from what the pillar declares."""

    # For example "metadata.labels[KEY]" or "spec.taints[KEY:EFFECT]".
    path: str
    # The value on the Node, or None if the field is absent.
    found: str | None
    # The declared value, or None if the field should be removed.
    wanted: str | None

    def __post_init__(self) -> None:
        # These come from the Node, whose annotations can hold arbitrary text.
        object.__setattr__(self, "path", sanitize(self.path))
        if self.found is not None:
            object.__setattr__(self, "found", sanitize(self.found))


def build_manifest(node: NodeSpec) -> NodeObject:
    """Return the fields of MetalK8s's template for new Nodes."""
    node_obj: NodeObject = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": node.name,
            "annotations": ssh_annotations.build_annotations(node.ssh, node.name),
            "labels": build_desired_labels(node),
        },
    }
    if node.taints:
        node_obj["spec"] = {"taints": [taint.as_dict() for taint in node.taints]}
    return node_obj


def build_new_node_object(node: NodeSpec, is_proxy_stale: bool = False) -> NodeObject:
    """Build the Node object to create in the API before the node is deployed.

    This is the result of ``build_manifest``, plus the fields that make the Node safe until its
    kubelet runs: it is cordoned, marked as created by this project, and excluded from the node
    controller's count of unhealthy Nodes. It also gets the fields that a kubelet sets when it
    creates its Node, because a kubelet that is already running does not register again.
    """
    node_obj = build_manifest(node)
    metadata = node_obj["metadata"]
    marks = (OWNED_ANNOTATION, CORDON_ANNOTATION, ATTACH_DETACH_ANNOTATION)
    metadata["annotations"] |= dict.fromkeys(marks, "true")
    metadata["labels"] |= {EXCLUDE_DISRUPTION_LABEL: "", HOSTNAME_LABEL: node.name}
    if is_proxy_stale:
        metadata["labels"][STALE_PROXY_LABEL] = "true"
    node_obj["spec"] = {"unschedulable": True, **node_obj.get("spec", {})}
    return node_obj


def predict_labels(node: NodeSpec, node_obj: NodeObject) -> dict[str, str]:
    """Return the labels that a Node will have once it is deployed, as far as they are known."""
    from_kubelet = {HOSTNAME_LABEL: node.name, "kubernetes.io/os": "linux"}
    return {**from_kubelet, **get_labels(node_obj), **build_desired_labels(node)}


def is_routine_label(key: str, value: str) -> bool:
    """Return whether every new node gets this label without anyone asking for it."""
    return key in AUTOMATIC_LABELS or DEFAULT_LABELS.get(key) == value


def build_desired_labels(node: NodeSpec) -> dict[str, str]:
    role_labels = dict.fromkeys(roles.format_label_keys(node.roles), "")
    return {VERSION_LABEL: node.version, **role_labels, **node.labels}


def find_drift(
    node: NodeSpec, node_obj: NodeObject, owned: OwnedFields = NOTHING_OWNED
) -> tuple[Change, ...]:
    """Return the labels, annotations and taints that a registration would change."""
    owned = owned.restrict_to(node_obj)
    changes = []
    annotations = get_annotations(node_obj)
    for key, desired in _diff_annotations(node, node_obj).items():
        changes.append(Change(f"metadata.annotations[{key}]", annotations.get(key), desired))
    labels = get_labels(node_obj)
    for key, desired in _diff_labels(node, node_obj, owned).items():
        changes.append(Change(f"metadata.labels[{key}]", labels.get(key), desired))
    changes += _diff_taints(node, node_obj, owned)
    return tuple(changes)


def build_merge_patch(
    node: NodeSpec,
    node_obj: NodeObject,
    owned: OwnedFields = NOTHING_OWNED,
    is_proxy_stale: bool = False,
) -> dict[str, Any] | None:
    """Return the JSON merge patch for the annotations and labels, or None if they are right."""
    metadata = {}
    if annotations := _diff_annotations(node, node_obj):
        metadata["annotations"] = annotations
    labels = _diff_labels(node, node_obj, owned.restrict_to(node_obj))
    if is_proxy_stale:
        labels[STALE_PROXY_LABEL] = "true"
    if labels:
        metadata["labels"] = labels
    return {"metadata": metadata} if metadata else None


def build_taints_patch(
    node: NodeSpec, node_obj: NodeObject, owned: OwnedFields = NOTHING_OWNED
) -> list[dict[str, Any]] | None:
    """Return the JSON Patch for the taints, or None if they are right.

    Taints are one atomic list that controllers also write to. The patch therefore first tests that
    the list is unchanged, where null means that the Node has no taints.
    """
    owned = owned.restrict_to(node_obj)
    if not _diff_taints(node, node_obj, owned):
        return None
    current = (node_obj.get("spec") or {}).get("taints")
    declared = _index_declared_taints(node)
    desired = [taint for taint in current or () if not _is_owned_taint(taint, declared, owned)]
    desired += [taint.as_dict() for taint in node.taints]
    test = {"op": "test", "path": "/spec/taints", "value": current}
    if desired:
        return [test, {"op": "add", "path": "/spec/taints", "value": desired}]
    return [test, {"op": "remove", "path": "/spec/taints"}]


def list_tainted_roles(node_obj: NodeObject) -> tuple[str, ...]:
    """Return the core roles whose NoSchedule taint the Node has."""
    present = {_identify_taint(taint) for taint in get_taints(node_obj)}
    return tuple(
        role for role in roles.CORE if (roles.format_label_key(role), roles.NO_SCHEDULE) in present
    )


def replace_role_taints(node_obj: NodeObject, tainted_roles: Collection[str]) -> list[TaintData]:
    """Return the Node's taints, with NoSchedule taints for exactly these of the core roles."""
    current = {_identify_taint(taint): taint for taint in get_taints(node_obj)}
    taints = [taint for identity, taint in current.items() if identity not in _ROLE_TAINTS]
    for taint in roles.build_taints(role for role in roles.CORE if role in tainted_roles):
        taints.append(current.get((taint.key, taint.effect), taint.as_dict()))
    return taints


def build_out_of_service_patch(node_obj: NodeObject) -> dict[str, object] | None:
    """Return the merge patch that adds the taint, or None if the Node has it from anyone."""
    taints = get_taints(node_obj)
    if (OUT_OF_SERVICE_TAINT.key, OUT_OF_SERVICE_TAINT.effect) in map(_identify_taint, taints):
        return None
    return {
        "metadata": {"resourceVersion": node_obj["metadata"].get("resourceVersion")},
        "spec": {"taints": [*taints, OUT_OF_SERVICE_TAINT.as_dict()]},
    }


def is_tainted_by_operator(node_obj: NodeObject) -> bool:
    """Return whether an operator has stated with the out-of-service taint that a host is off."""
    return any(
        _identify_taint(taint) == (OUT_OF_SERVICE_TAINT.key, OUT_OF_SERVICE_TAINT.effect)
        and taint.get("value") != OUT_OF_SERVICE_TAINT.value
        for taint in get_taints(node_obj)
    )


def is_self_registered(node_obj: NodeObject) -> bool:
    """Return whether a kubelet created this Node by itself, so it has no version or role label.

    This happens if a running kubelet's Node is deleted, as in the rollback of a failed deployment.
    """
    labels = get_labels(node_obj)
    return VERSION_LABEL not in labels and not roles.parse_roles(labels)


def is_created_by_us(node_obj: NodeObject) -> bool:
    return get_annotations(node_obj).get(OWNED_ANNOTATION) == "true"


def infer_spec(node_obj: NodeObject, key_directory: str = DEFAULT_KEY_DIRECTORY) -> NodeSpec:
    """Build a NodeSpec from a Node's role labels, role taints and SSH annotations."""
    metadata = node_obj["metadata"]
    labels = metadata.get("labels") or {}
    ssh = ssh_annotations.parse_annotations(
        metadata["name"], metadata.get("annotations"), key_directory
    )
    taints = [
        Taint(taint["key"], taint.get("effect", ""), taint.get("value", ""))
        for taint in get_taints(node_obj)
        if roles.is_core_role_key(taint.get("key"))
    ]
    return NodeSpec(
        name=metadata["name"],
        version=labels.get(VERSION_LABEL, ""),
        roles=roles.parse_roles(labels),
        taints=tuple(taints),
        ssh=ssh,
        address=get_internal_ip(node_obj) or ssh.host,
    )


def _diff_labels(node: NodeSpec, node_obj: NodeObject, owned: OwnedFields) -> _Updates:
    removable = _ROLE_LABELS | owned.labels
    return _diff_mapping(get_labels(node_obj), build_desired_labels(node), removable)


def list_kept_annotations(node: NodeSpec, node_obj: NodeObject) -> list[str]:
    """Return the SSH annotations that stay, although they differ from a built-in default.

    MetalK8s logs in with them, so only a declared value replaces one. A Node that this project has
    created got them from the declaration, which also undoes what its kubelet may have written.
    """
    current = get_annotations(node_obj)
    if is_created_by_us(node_obj) or _SSH_ANNOTATIONS.isdisjoint(current):
        return []
    omitted = {ssh_annotations.ROSTER_KEYS[field] for field in node.omitted_ssh}
    if node.address not in list_internal_ips(node_obj):
        # The declared address asks for another host.
        omitted.discard(ssh_annotations.HOST)
    return [key for key in _compare_annotations(node, node_obj) if key in omitted]


def _diff_annotations(node: NodeSpec, node_obj: NodeObject) -> _Updates:
    updates = _compare_annotations(node, node_obj)
    for key in list_kept_annotations(node, node_obj) if updates else ():
        del updates[key]
    return updates


def _compare_annotations(node: NodeSpec, node_obj: NodeObject) -> _Updates:
    current = get_annotations(node_obj)
    desired = ssh_annotations.build_annotations(node.ssh, node.name)
    differences = _diff_mapping(current, desired, removable=_SSH_ANNOTATIONS)
    if ssh_annotations.HOST not in current:
        return differences
    # An existing Node may omit a default value or spell it out, as MetalK8s's UI does.
    updates = {
        key: value
        for key, value in differences.items()
        if not ssh_annotations.are_equivalent(key, current.get(key), value)
    }
    if node.ssh.sudo and ssh_annotations.implies_sudo(current):
        updates.pop(ssh_annotations.SUDO, None)
    # Earlier releases wrote ssh-sudo: "false", which MetalK8s treats as true. Remove it before the
    # deployment or along with another change, but do not modify a healthy node just for this.
    may_clean_up = is_created_by_us(node_obj) and (updates or has_our_cordon_mark(node_obj))
    if may_clean_up and ssh_annotations.SUDO in differences:
        updates[ssh_annotations.SUDO] = differences[ssh_annotations.SUDO]
    return updates


def _diff_mapping(
    current: Mapping[str, str], desired: Mapping[str, str], removable: frozenset[str]
) -> _Updates:
    """Return a merge patch. Of the keys that are not desired, it deletes the ``removable``."""
    updates: _Updates = {key: value for key, value in desired.items() if current.get(key) != value}
    for key in sorted(removable):
        if key in current and key not in desired:
            updates[key] = None
    return updates


def _diff_taints(node: NodeSpec, node_obj: NodeObject, owned: OwnedFields) -> list[Change]:
    desired = _index_declared_taints(node)
    current = {
        _identify_taint(taint): taint.get("value") or ""
        for taint in get_taints(node_obj)
        if _is_owned_taint(taint, desired, owned)
    }
    return [
        Change(f"spec.taints[{':'.join(identity)}]", current.get(identity), desired.get(identity))
        for identity in current | desired
        if current.get(identity) != desired.get(identity)
    ]


def _index_declared_taints(node: NodeSpec) -> dict[TaintIdentity, str]:
    return {(taint.key, taint.effect): taint.value for taint in node.taints}


def _is_owned_taint(
    taint: TaintData, declared: Mapping[TaintIdentity, str], owned: OwnedFields
) -> bool:
    identity = _identify_taint(taint)
    if Taint(*identity, taint.get("value") or "") == OUT_OF_SERVICE_TAINT:
        return True
    return identity in _ROLE_TAINTS or identity in declared or identity in owned.taints


def _identify_taint(taint: TaintData) -> TaintIdentity:
    return str(taint.get("key")), str(taint.get("effect"))

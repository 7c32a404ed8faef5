"""The ownership record: which labels and taints this project has set on a Node.

When a label or taint is no longer declared in the pillar, it is removed from the Node only if this
project set it. That information cannot be kept on the Node itself, because its kubelet may rewrite
annotations and field managers. So each Node that needs a record has a ConfigMap of the same name,
containing one line of JSON: ``{"labels": [keys], "taints": ["key:effect"], "uid": UID}``.

A Node that is deleted and recreated gets a new UID, and the old record no longer applies to it. The
exception is taints that are still declared, because the deployment configures the kubelet to set
those when it creates the Node.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.manifest import NOTHING_OWNED, OwnedFields, TaintIdentity
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_taints, get_uid
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.platform.sanitize import sanitize

# An RBAC Role cannot name the ConfigMaps of future Nodes, so they get a namespace of their own.
NAMESPACE = "metalk8s-expand-owned"
KEY = "owned"
# The namespace and name of the legacy ConfigMap, in which the first release stored all records.
LEGACY_CONFIG_MAP = ("kube-system", "metalk8s-expand-owned")
EMPTY_RECORD = "{}"


def build_final_record(node: NodeSpec, observed: NodeObject, recorded: OwnedFields) -> OwnedFields:
    """Return which labels and taints to record as ours once the Node matches its pillar entry.

    ``observed`` is the Node before the change, and ``recorded`` is its current record. Labels and
    taints that someone else had already set to the declared value are omitted, so they stay on the
    Node if they are later removed from the pillar.
    """
    owned = recorded.restrict_to(observed)
    owned_taints = recorded.taints if recorded.uid else owned.taints
    current_labels = get_labels(observed)
    current_taints = {
        (taint.get("key"), taint.get("effect")): taint.get("value") or ""
        for taint in get_taints(observed)
    }
    labels = [
        key
        for key, value in node.labels.items()
        if key in owned.labels or current_labels.get(key) != value
    ]
    taints = []
    for taint in node.taints:
        identity = (taint.key, taint.effect)
        # The NoSchedule taints of the core roles are recognized by their keys and need no record.
        if taint.effect == roles.NO_SCHEDULE and roles.is_core_role_key(taint.key):
            continue
        if identity in owned_taints or current_taints.get(identity) != taint.value:
            taints.append(identity)
    return _build_record(labels, taints, get_uid(observed))


def build_interim_record(
    node: NodeSpec, observed: NodeObject, recorded: OwnedFields
) -> OwnedFields:
    """Return which labels and taints to record as ours before the Node is changed.

    These are both the ones already recorded and the ones about to be set, so that an interrupted
    run loses track of none.
    """
    current = recorded.restrict_to(observed)
    final = build_final_record(node, observed, recorded)
    return _build_record(
        current.labels | final.labels, current.taints | final.taints, get_uid(observed)
    )


def is_outdated(node: NodeSpec, observed: NodeObject, recorded: OwnedFields) -> bool:
    """Return whether a record lists something that is no longer declared, or has another UID."""
    if recorded == NOTHING_OWNED:
        return False
    declared_taints = {(taint.key, taint.effect) for taint in node.taints}
    is_still_declared = recorded.labels <= node.labels.keys() and recorded.taints <= declared_taints
    return not is_still_declared or recorded.uid != get_uid(observed)


def bind_to_uid(owned: OwnedFields, observed: NodeObject) -> OwnedFields:
    """Tie a record to a Node, whose UID is not known until it has been created."""
    return _build_record(owned.labels, owned.taints, get_uid(observed))


def serialize(owned: OwnedFields) -> str:
    if owned == NOTHING_OWNED:
        return EMPTY_RECORD
    taints = sorted(f"{key}:{effect}" for key, effect in owned.taints)
    fields = {"labels": sorted(owned.labels), "taints": taints, "uid": owned.uid}
    return json.dumps(fields, separators=(",", ":"))


def parse(name: str, line: str, shared: bool = False) -> OwnedFields:
    """Raise SettingsError if it is corrupt. ``shared`` lines are from the legacy ConfigMap."""
    try:
        fields = json.loads(line)
        taints = [_parse_taint_identity(taint) for taint in fields.get("taints", [])]
        labels = [_require_string(label) for label in fields.get("labels", [])]
        return _build_record(labels, taints, _require_string(fields.get("uid", "")))
    except (ValueError, TypeError, AttributeError) as error:
        namespace, config_map = LEGACY_CONFIG_MAP if shared else (NAMESPACE, name)
        verb = "edit" if shared else "delete"
        raise SettingsError(
            f"the entry of this Node in ConfigMap {namespace}/{config_map}, which records the"
            f" labels and taints that were set, cannot be read: {sanitize(line)!r}",
            code="ownership-record-corrupt",
            node=name,
            hint=Hint(
                "delete the entry, on the bootstrap node: ",
                Command(f"kubectl -n {namespace} {verb} configmap {config_map}"),
                "; the Node keeps its labels and taints",
            ),
        ) from error


def _build_record(labels: Iterable[str], taints: Iterable[TaintIdentity], uid: str) -> OwnedFields:
    """An empty record is ``NOTHING_OWNED``, which has no UID."""
    record = OwnedFields(frozenset(labels), frozenset(taints), uid)
    return record if record.labels or record.taints else NOTHING_OWNED


def _parse_taint_identity(taint: object) -> TaintIdentity:
    key, colon, effect = _require_string(taint).rpartition(":")
    if not colon:
        raise ValueError(taint)
    return key, effect


def _require_string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(value)
    return value

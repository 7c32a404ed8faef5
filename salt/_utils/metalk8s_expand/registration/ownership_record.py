"""Record which labels and taints registrations set on Nodes, and update the record.

A registration removes a label or taint that is no longer declared only if a registration set it.
The Node itself is no proof of that: its kubelet may rewrite annotations and the managers of
fields. So each Node that needs it has a ConfigMap of its name with a line:
``{"labels": [keys], "taints": ["key:effect"], "uid": UID of the Node}``.

A Node that was deleted and created again has a new UID. No registration set the labels and taints
of the new Node, except taints that are still declared: its kubelet registers with them for us.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_uid
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.errors import SettingsError
from metalk8s_expand.nodes import roles
from metalk8s_expand.nodes.manifest import NOTHING_OWNED, Identity, OwnedFields
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.sanitize import sanitize

# A role cannot name the ConfigMaps of future Nodes, so it has a whole namespace for them.
NAMESPACE = "metalk8s-expand-owned"
KEY = "owned"
# Namespace and name of the ConfigMap in which the first release kept the lines of all Nodes.
SHARED = ("kube-system", "metalk8s-expand-owned")
EMPTY = "{}"


def build_final_record(node: NodeSpec, observed: NodeObject, recorded: OwnedFields) -> OwnedFields:
    """Return the record for the time when the Node matches its declaration.

    Labels and taints that had the declared value before the registration are not in the record.
    """
    known = recorded.of(observed)
    ours_again = recorded.taints if recorded.uid else known.taints
    current_labels = get_labels(observed)
    current_taints = {
        (taint.get("key"), taint.get("effect")): taint.get("value") or ""
        for taint in (observed.get("spec") or {}).get("taints") or ()
    }
    labels = [
        key
        for key, value in node.labels.items()
        if key in known.labels or current_labels.get(key) != value
    ]
    taints = []
    for taint in node.taints:
        identity = (taint.key, taint.effect)
        # The NoSchedule taints of the core roles are ours by their keys.
        is_free = taint.effect != roles.NO_SCHEDULE or not roles.is_role_key(taint.key)
        if is_free and (identity in ours_again or current_taints.get(identity) != taint.value):
            taints.append(identity)
    return _owned(labels, taints, get_uid(observed))


def build_interim_record(
    node: NodeSpec, observed: NodeObject, recorded: OwnedFields
) -> OwnedFields:
    """Return the record to write before the change of the Node.

    It covers the labels and taints before and after, so an interrupted run loses none.
    """
    known, then = recorded.of(observed), build_final_record(node, observed, recorded)
    return _owned(known.labels | then.labels, known.taints | then.taints, get_uid(observed))


def is_outdated(node: NodeSpec, observed: NodeObject, recorded: OwnedFields) -> bool:
    """Return whether the record of a Node that matches its declaration must be written again."""
    declared = recorded.labels <= node.labels.keys() and recorded.taints <= {
        (taint.key, taint.effect) for taint in node.taints
    }
    return recorded != NOTHING_OWNED and not (declared and recorded.uid == get_uid(observed))


def bind_to_uid(owned: OwnedFields, observed: NodeObject) -> OwnedFields:
    """Return the record with the UID of the created Node."""
    return _owned(owned.labels, owned.taints, get_uid(observed))


def serialize(owned: OwnedFields) -> str:
    if owned == NOTHING_OWNED:
        return EMPTY
    taints = sorted(f"{key}:{effect}" for key, effect in owned.taints)
    fields = {"labels": sorted(owned.labels), "taints": taints, "uid": owned.uid}
    return json.dumps(fields, separators=(",", ":"))


def parse(name: str, line: str, shared: bool = False) -> OwnedFields:
    """Return the record in a line; raise SettingsError if a manual edit damaged the line.

    ``shared`` tells that the line is still in the ConfigMap of the first release.
    """
    try:
        fields = json.loads(line)
        taints = [_identity(taint) for taint in fields.get("taints", [])]
        return _owned(
            map(_string, fields.get("labels", [])), taints, _string(fields.get("uid", ""))
        )
    except (ValueError, TypeError, AttributeError) as exc:
        namespace, config_map = SHARED if shared else (NAMESPACE, name)
        verb = "edit" if shared else "delete"
        raise SettingsError(
            f"the entry of this Node in ConfigMap {namespace}/{config_map}, which records the"
            f" labels and taints that were set, cannot be read: {sanitize(line)!r}",
            node=name,
            hint=(
                f"delete the entry (kubectl -n {namespace} {verb} configmap {config_map}); the"
                " labels and taints of the Node then stay"
            ),
        ) from exc


def _owned(labels: Iterable[str], taints: Iterable[Identity], uid: str) -> OwnedFields:
    """Return a record; without labels and taints it has no UID, so that it equals NOTHING."""
    record = OwnedFields(frozenset(labels), frozenset(taints), uid)
    return record if record.labels or record.taints else NOTHING_OWNED


def _identity(taint: object) -> Identity:
    key, colon, effect = _string(taint).rpartition(":")
    if not colon:
        raise ValueError(taint)
    return key, effect


def _string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(value)
    return value

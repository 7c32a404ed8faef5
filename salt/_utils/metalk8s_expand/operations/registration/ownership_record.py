"""The ownership record: which labels and taints this project has set on a Node.

A label or taint that leaves the declaration is only removed from the Node if this project set it.
The Node cannot hold that information, because its kubelet may rewrite annotations and field
managers. So each Node that needs a record has a ConfigMap of the same name, with one line of JSON:
``{"labels": [keys], "taints": ["key:effect"], "uid": UID}``.

A record does not apply to a recreated Node, which has another UID. Taints that are still declared
are the exception, because the deployment configures the kubelet to set them on a Node it creates.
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
# The namespace and name of the ConfigMap in which the first release stored all records.
LEGACY_CONFIG_MAP = ("kube-system", "metalk8s-expand-owned")
EMPTY_RECORD = "{}"


def build_records(
    node: NodeSpec, observed: NodeObject, recorded: OwnedFields
) -> tuple[OwnedFields, OwnedFields]:
    """Return the record for the time in which the ``observed`` Node changes, and the final one.

    The first lists both the old and the new fields, so that an interruption loses track of none.
    What someone else has already set to the declared value does not become ours.
    """
    owned = recorded.restrict_to(observed)
    owned_taints = recorded.taints if recorded.uid else owned.taints
    values = {
        (each["key"], each["effect"]): each.get("value") or "" for each in get_taints(observed)
    }
    labels = {
        key
        for key, value in node.labels.items()
        if key in owned.labels or get_labels(observed).get(key) != value
    }
    taints = set()
    for taint in node.taints:
        identity = (taint.key, taint.effect)
        # The NoSchedule taints of the core roles are recognized by their keys.
        is_role = taint.effect == roles.NO_SCHEDULE and roles.is_core_role_key(taint.key)
        if not is_role and (identity in owned_taints or values.get(identity) != taint.value):
            taints.add(identity)
    interim = build_record(owned.labels | labels, owned.taints | taints, get_uid(observed))
    return interim, build_record(labels, taints, get_uid(observed))


def build_record(labels: Iterable[str], taints: Iterable[TaintIdentity], uid: str) -> OwnedFields:
    """An empty record is ``NOTHING_OWNED``, which has no UID."""
    record = OwnedFields(frozenset(labels), frozenset(taints), uid)
    return record if record.labels or record.taints else NOTHING_OWNED


def serialize(owned: OwnedFields) -> str:
    if owned == NOTHING_OWNED:
        return EMPTY_RECORD
    taints = sorted(f"{key}:{effect}" for key, effect in owned.taints)
    fields = {"labels": sorted(owned.labels), "taints": taints, "uid": owned.uid}
    return json.dumps(fields, separators=(",", ":"))


def parse(name: str, line: str, is_legacy: bool = False) -> OwnedFields:
    """Raise SettingsError if the line is corrupt."""
    try:
        fields = json.loads(line)
        labels, uid = fields.get("labels", []), fields.get("uid", "")
        if not all(isinstance(each, str) for each in (*labels, uid)):
            raise TypeError(line)
        taints = (taint.rsplit(":", 1) for taint in fields.get("taints", []))
        return build_record(labels, [(key, effect) for key, effect in taints], uid)
    except (ValueError, TypeError, AttributeError) as error:
        namespace, config_map = LEGACY_CONFIG_MAP if is_legacy else (NAMESPACE, name)
        verb = "edit" if is_legacy else "delete"
        raise SettingsError(
            f"the record of this Node's labels and taints in ConfigMap {namespace}/{config_map}"
            f" cannot be read: {sanitize(line)!r}",
            code="ownership-record-corrupt",
            node=name,
            hint=Hint(
                "delete that entry, which does not change the Node, on the bootstrap node: ",
                Command(f"kubectl -n {namespace} {verb} configmap {config_map}"),
            ),
        ) from error

"""Nodes as the API returns them."""

from __future__ import annotations

import copy
from typing import Any

from metalk8s_expand.cluster.nodes import manifest, roles, ssh_annotations

READY = {"conditions": [{"type": "Ready", "status": "True"}]}


def infra(name: str, cordoned: bool = False) -> dict[str, Any]:
    """Return a Ready Node with the infra role."""
    labels = {"node-role.kubernetes.io/infra": ""}
    return {
        "metadata": {"name": name, "labels": labels},
        "spec": {"unschedulable": cordoned},
        "status": copy.deepcopy(READY),
    }


def ready_node(name, *node_roles, address):
    """Return a deployed, Ready Node."""
    labels = dict.fromkeys(roles.format_label_keys(node_roles), "")
    return {
        "metadata": {
            "name": name,
            "uid": f"uid-{name}",
            "labels": {**labels, manifest.HOSTNAME_LABEL: name},
            "annotations": {ssh_annotations.HOST: address},
        },
        "spec": {},
        "status": {
            **copy.deepcopy(READY),
            "nodeInfo": {"machineID": "m", "kubeletVersion": "v1"},
            "addresses": [{"type": "InternalIP", "address": address}],
        },
    }


def write_labels(node, manager, labels):
    """Set labels, or remove those that are None, and record their manager as an API server does."""
    metadata = node["metadata"]
    changed = {key: value for key, value in labels.items() if metadata["labels"].get(key) != value}
    if not changed:
        return
    merged = metadata["labels"] | changed
    metadata["labels"] = {key: value for key, value in merged.items() if value is not None}
    entries = metadata.setdefault("managedFields", [])
    for entry in entries:
        for key in changed:
            entry["fieldsV1"].get("f:metadata", {}).get("f:labels", {}).pop(f"f:{key}", None)
    fields = {f"f:{key}": {} for key, value in changed.items() if value is not None}
    entries.append({"manager": manager, "fieldsV1": {"f:metadata": {"f:labels": fields}}})


def forget_cordon_manager(node):
    """The API server drops a manager along with its field."""
    entries = node["metadata"].pop("managedFields", ())
    kept = [each for each in entries if "f:unschedulable" not in each["fieldsV1"].get("f:spec", {})]
    if kept:
        node["metadata"]["managedFields"] = kept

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

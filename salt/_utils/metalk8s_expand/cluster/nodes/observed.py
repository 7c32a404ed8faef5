"""Build a NodeSpec from an existing Node object, for a node that is not listed in the pillar."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes import roles, ssh_annotations
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.nodes.roles import Taint
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.types import NodeObject


def infer_spec(node_obj: NodeObject) -> NodeSpec:
    """Build a NodeSpec from a Node's role labels, role taints and SSH annotations."""
    metadata = node_obj["metadata"]
    labels = metadata.get("labels") or {}
    spec = node_obj.get("spec") or {}
    ssh = ssh_annotations.parse_annotations(metadata["name"], metadata.get("annotations"))
    taints = [
        Taint(taint["key"], taint.get("effect", ""), taint.get("value", ""))
        for taint in spec.get("taints") or ()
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

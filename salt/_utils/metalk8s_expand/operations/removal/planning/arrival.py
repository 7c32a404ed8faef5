"""Describe a node that has yet to join as it will be, to plan the removal that follows."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.etcd.members import Member, format_peer_url
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name

# etcd assigns this ID to no member.
UNASSIGNED_ID = 0


def add_node(nodes: Sequence[NodeObject], arriving: NodeSpec | None) -> list[NodeObject]:
    """Return the Nodes, with the arriving one Ready and schedulable. Its capacity is unknown."""
    if arriving is None:
        return list(nodes)
    node = manifest.build_manifest(arriving)
    node["metadata"]["labels"] = manifest.predict_labels(arriving, node)
    node["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
    return [*(other for other in nodes if get_name(other) != arriving.name), node]


def add_member(members: Sequence[Member], arriving: NodeSpec | None) -> tuple[Member, ...]:
    """Return the members, with that of the arriving node as a healthy voter."""
    if arriving is None or not arriving.is_etcd:
        return tuple(members)
    url = format_peer_url(arriving.address)
    others = [member for member in members if url not in member.peer_urls]
    return (*others, Member(UNASSIGNED_ID, arriving.name, (url,), healthy=True))

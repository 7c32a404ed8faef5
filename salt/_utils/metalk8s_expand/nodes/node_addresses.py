"""Read the addresses that Nodes report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.clients.kubernetes.metadata import get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing.addresses import canonicalize
from metalk8s_expand.sanitize import sanitize

Object = Mapping[str, Any]


def list_internal_ips(observed: NodeObject) -> list[str]:
    """Return the InternalIPs that the Node's kubelet reports, the primary one first."""
    reported = (observed.get("status") or {}).get("addresses") or ()
    return [
        canonicalize(sanitize(entry.get("address", "")))
        for entry in reported
        if entry.get("type") == "InternalIP"
    ]


def get_internal_ip(observed: NodeObject) -> str:
    """Return the primary InternalIP of the Node; empty until its kubelet reports one."""
    return next(iter(list_internal_ips(observed)), "")


def collect_node_addresses(
    declared: Mapping[str, NodeSpec], nodes: Iterable[NodeObject]
) -> dict[str, list[str]]:
    """Return the addresses of each node: the declared one or an empty text, then the reported ones.

    ``quorum.member_of`` finds the etcd member of a node with them.
    """
    known = {name: [node.address] for name, node in declared.items()}
    for item in nodes:
        known.setdefault(get_name(item), [""]).extend(list_internal_ips(item))
    return known

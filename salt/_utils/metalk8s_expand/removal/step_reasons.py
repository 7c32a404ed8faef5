"""Decide which steps the removal of a node needs.

Each ``reason_to_*`` function returns the reason that the plan shows, or None if the step is not
needed.
"""

from __future__ import annotations

from metalk8s_expand.nodes import health
from metalk8s_expand.removal.drain.rules import select_pods_to_evict
from metalk8s_expand.removal.inventory import NodeInventory


def reason_to_leave_registry(node: NodeInventory) -> str | None:
    if node.has_registry_label:
        return "it has the role registry"
    # An interrupted removal has already taken the label off.
    return "the registry still has archives on it" if node.node and node.archives else None


def reason_to_cordon(node: NodeInventory) -> str | None:
    free = node.node and not health.find_cordon_problems(node.node)
    return "the scheduler may still place Pods on it" if free else None


def reason_to_drain(node: NodeInventory) -> str | None:
    if not node.node or node.given_up or node.is_blank:
        return None
    pods = select_pods_to_evict(node.pods)
    # The scheduler may bind a Pod at any time until the Node is cordoned.
    return f"{len(pods)} Pods must move" if pods else "Pods may arrive before the cordon"


def reason_to_transfer_leadership(node: NodeInventory) -> str | None:
    return "its member is etcd's leader" if node.leads else None


def reason_to_stop_api_server(node: NodeInventory) -> str | None:
    runs = node.said.get("api_server") and not node.given_up
    return "its API server runs" if runs else None


def reason_to_remove_member(node: NodeInventory) -> str | None:
    return f"etcd has the member {node.member.title}" if node.member else None


def reason_to_retire_host(node: NodeInventory) -> str | None:
    return None if node.given_up else node.traces


def reason_to_delete_minion_key(node: NodeInventory) -> str | None:
    return f"the master has its key in {node.key}" if node.key else None


def reason_to_delete_node(node: NodeInventory) -> str | None:
    if node.node:
        return "a Node of this name exists"
    return "ConfigMaps still record the node" if node.recorded else None

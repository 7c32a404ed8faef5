"""Relate a host to the existing Nodes before the checks run.

The checks assume a new host. On a member of the cluster their advice would be destructive: delete
the machine ID, disable the kubelet, remove its files.
"""

from __future__ import annotations

from metalk8s_expand.nodes import address_conflicts
from metalk8s_expand.preflight.checks.context import CheckContext, CheckFailure, ExistingNode

KUBELET_FILES = frozenset({"/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"})


def check_renamed(host: CheckContext) -> CheckFailure | None:
    """Return the only finding for a host that is an existing node of another name, or None."""
    existing = _find_same_host(host)
    if existing is None:
        return None
    addresses = host.facts.get("addresses") or ()
    has_moved = all(
        existing not in host.census.nodes_by_address.get(item, ()) for item in addresses
    )
    return CheckFailure(
        f"this host is node {existing.name}",
        "a host that is not in the cluster",
        address_conflicts.advise_rename(host.node, existing.owner, has_moved),
    )


def find_replaced_node(host: CheckContext) -> ExistingNode | None:
    """Return the dead Node whose address this blank host has taken over, or None."""
    if host.facts.get("leftovers") is None or _has_kubelet(host):
        return None
    for existing in host.census.nodes_by_address.get(host.node.address, ()):
        if existing.name != host.name and existing.owner.may_be_replaced:
            return existing
    return None


def _find_same_host(host: CheckContext) -> ExistingNode | None:
    """Return the Node that runs on this host. A clone has its files, but not its address."""
    for address in host.facts.get("addresses") or ():
        for existing in host.census.nodes_by_address.get(address, ()):
            if _has_installation_of(host, existing):
                return existing
    # A host that got a new address along with its new name still has the same hardware.
    existing_node = host.surroundings.nodes.get(host.facts.get("minion_id") or "")
    if existing_node is None or existing_node.owner.ready:
        return None
    uuid = str(host.facts.get("product_uuid") or "").lower()
    same_hardware = bool(uuid) and uuid == existing_node.product_uuid.lower()
    return existing_node if same_hardware and _has_installation_of(host, existing_node) else None


def _has_installation_of(host: CheckContext, existing: ExistingNode) -> bool:
    if existing.name == host.name or host.is_resumed:
        return False
    if host.facts.get("minion_id") == existing.name:
        return True
    # The machine ID alone proves nothing: every VM of a template may have the same one.
    machine_id = str(host.facts.get("machine_id") or "").lower()
    return bool(machine_id) and machine_id == existing.machine_id.lower() and _has_kubelet(host)


def _has_kubelet(host: CheckContext) -> bool:
    service = (host.facts.get("services") or {}).get("kubelet") or {}
    has_files = not KUBELET_FILES.isdisjoint(host.facts.get("leftovers") or ())
    return has_files or bool(service.get("active"))

"""Detect whether a supposedly new host already runs an existing Node, or replaces a dead one.

This is done before the preflight checks, which assume a new host. On a host that is part of the
cluster, their hints would be destructive: delete the machine ID, disable the kubelet, remove the
kubelet's files.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes import address_conflicts
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
)

KUBELET_FILES = frozenset({"/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"})


def check_renamed(host: CheckContext) -> CheckFailure | None:
    """Return a failure if the host is already in the cluster under a different node name."""
    existing = _find_node_on_host(host)
    if existing is None:
        return None
    has_same_address = any(
        existing in host.index.nodes_by_address.get(address, ())
        for address in host.facts.get("addresses") or ()
    )
    return CheckFailure(
        f"this host is node {existing.name}",
        "a host that is not in the cluster",
        address_conflicts.advise_rename(host.node, existing.status, not has_same_address),
        code="stale-node-renamed",
    )


def find_replaced_node(host: CheckContext) -> ExistingNode | None:
    """Return the dead Node whose IP address this freshly installed host has taken over, or None.

    The host must have no kubelet. The Node must have a different name, be either not Ready or
    terminating, and be neither declared in the pillar nor the bootstrap node.
    """
    if host.facts.get("leftovers") is None or _has_kubelet(host):
        return None
    for existing in host.index.nodes_by_address.get(host.node.address, ()):
        if existing.name != host.name and existing.status.may_be_replaced:
            return existing
    return None


def _find_node_on_host(host: CheckContext) -> ExistingNode | None:
    """Return the existing Node that runs on this host under a different name, or None.

    Finding the Node's minion or kubelet on the host is not enough, because a cloned VM has them
    too. The host must also have the Node's address or, if the Node is not Ready, its product UUID.
    """
    for address in host.facts.get("addresses") or ():
        for existing in host.index.nodes_by_address.get(address, ()):
            if _has_installation_of(host, existing):
                return existing
    # A host that got a new address along with its new name still has the same hardware.
    minion_node = host.cluster.nodes.get(host.facts.get("minion_id") or "")
    if minion_node is None or minion_node.status.ready:
        return None
    uuid = str(host.facts.get("product_uuid") or "").lower()
    has_same_hardware = bool(uuid) and uuid == minion_node.product_uuid.lower()
    if has_same_hardware and _has_installation_of(host, minion_node):
        return minion_node
    return None


def _has_installation_of(host: CheckContext, existing: ExistingNode) -> bool:
    """Return whether the host has the Salt minion or the kubelet of the Node ``existing``.

    Always False if that Node, or the host's minion, already has the name of the node being added.
    """
    if existing.name == host.name or host.is_already_deployed:
        return False
    if host.facts.get("minion_id") == existing.name:
        return True
    # The machine ID alone proves nothing: all VMs created from a template may share it.
    machine_id = str(host.facts.get("machine_id") or "").lower()
    return bool(machine_id) and machine_id == existing.machine_id.lower() and _has_kubelet(host)


def _has_kubelet(host: CheckContext) -> bool:
    service = (host.facts.get("services") or {}).get("kubelet")
    has_files = not KUBELET_FILES.isdisjoint(host.facts.get("leftovers") or ())
    return has_files or bool(service and service.get("active"))

"""Compare the new hosts with each other and with the existing Nodes, before the checks run.

The checks use the index to detect clones, duplicate addresses and clocks that are out of step.

They assume a new host. On one that already runs a Node, their hints would be destructive: delete
the machine ID, disable the kubelet, remove the kubelet's files. So such hosts are found first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from metalk8s_expand.cluster.nodes import address_conflicts
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ExistingNode,
    IdentifierKind,
    MachineIndex,
    UnknownFactError,
    is_real_mac,
)
from metalk8s_expand.operations.preflight.checks.facts import HostFacts

Identifiers = list[tuple[IdentifierKind, str | None]]
KUBELET_FILES = frozenset({"/etc/kubernetes/kubelet.conf", "/var/lib/kubelet/pki"})


def build_index(hosts: Sequence[CheckContext]) -> MachineIndex:
    """Index the machine IDs, UUIDs, MACs and IP addresses of these hosts and the existing Nodes.

    The index also holds the median clock skew of the hosts.
    """
    # All hosts normally share the same ``all_host_facts`` and ``cluster`` objects. Read each object
    # once, because reading them for every host would take quadratic time.
    shared_facts = {id(host.all_host_facts): host.all_host_facts for host in hosts}
    clusters = {id(host.cluster): host.cluster for host in hosts}
    facts_by_name: dict[str, HostFacts] = {}
    for all_host_facts in shared_facts.values():
        facts_by_name.update(all_host_facts)
    for host in hosts:
        facts_by_name[host.name] = host.facts
    nodes: dict[str, ExistingNode] = {}
    for cluster in clusters.values():
        nodes.update(cluster.nodes)

    names_by_identifier: defaultdict[tuple[IdentifierKind, str], set[str]] = defaultdict(set)

    def add(name: str, identifiers: Identifiers) -> None:
        for kind, value in identifiers:
            if value and (kind != IdentifierKind.MAC or is_real_mac(str(value))):
                names_by_identifier[kind, str(value).lower()].add(name)

    for name, facts in facts_by_name.items():
        # Malformed facts are reported by that host's checks.
        with suppress(AttributeError, TypeError):
            add(name, _list_host_identifiers(facts))
    nodes_by_address: defaultdict[str, list[ExistingNode]] = defaultdict(list)
    for name, node in nodes.items():
        add(name, _list_node_identifiers(node))
        for address in node.addresses:
            nodes_by_address[address].append(node)
    return MachineIndex(names_by_identifier, _compute_median_skew(hosts), nodes_by_address)


def _list_host_identifiers(facts: HostFacts) -> Identifiers:
    identifiers: Identifiers = [
        (IdentifierKind.MACHINE_ID, facts.get("machine_id")),
        (IdentifierKind.PRODUCT_UUID, facts.get("product_uuid")),
    ]
    for address in facts.get("addresses") or ():
        identifiers.append((IdentifierKind.ADDRESS, address))
    for interface in (facts.get("interfaces") or {}).values():
        identifiers.append((IdentifierKind.MAC, interface.get("mac")))
    return identifiers


def _list_node_identifiers(node: ExistingNode) -> Identifiers:
    identifiers: Identifiers = [(IdentifierKind.MACHINE_ID, node.machine_id)]
    # If the firmware has no UUID, the kubelet reports the machine ID as the system UUID.
    if node.product_uuid.replace("-", "").lower() != node.machine_id.lower():
        identifiers.append((IdentifierKind.PRODUCT_UUID, node.product_uuid))
    identifiers.extend((IdentifierKind.ADDRESS, address) for address in node.addresses)
    identifiers.extend((IdentifierKind.MAC, mac) for mac in node.macs)
    return identifiers


def _compute_median_skew(hosts: Sequence[CheckContext]) -> float | None:
    """Return the median offset of the hosts' clocks from the Salt master's clock, in seconds.

    For an even number of hosts, this is whichever middle value is closer to zero. None if no host
    reported its time.
    """
    skews = []
    for host in hosts:
        with suppress(UnknownFactError, TypeError, ValueError):
            skews.append(host.clock_skew)
    if not skews:
        return None
    skews.sort()
    lower_median = skews[(len(skews) - 1) // 2]
    upper_median = skews[len(skews) // 2]
    return min(lower_median, upper_median, key=abs)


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
        address_conflicts.build_rename_hint(host.node, existing.status, not has_same_address),
        code="stale-node-renamed",
    )


def find_replaced_node(host: CheckContext) -> ExistingNode | None:
    """Return the dead Node whose IP address this freshly installed host has taken over, or None.

    The host must have no kubelet. The Node must have a different name, be either not Ready or
    terminating, and be neither declared in the pillar nor the bootstrap node.
    """
    if host.facts.get("leftovers") is None or has_kubelet(host):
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
    if existing.name == host.name or host.has_own_minion:
        return False
    if host.facts.get("minion_id") == existing.name:
        return True
    # The machine ID alone proves nothing: all VMs created from a template may share it.
    machine_id = str(host.facts.get("machine_id") or "").lower()
    return bool(machine_id) and machine_id == existing.machine_id.lower() and has_kubelet(host)


def has_kubelet(host: CheckContext) -> bool:
    service = (host.facts.get("services") or {}).get("kubelet")
    has_files = not KUBELET_FILES.isdisjoint(host.facts.get("leftovers") or ())
    return has_files or bool(service and service.get("active"))

"""Index the identifiers and clocks of all new hosts and existing Nodes.

The preflight checks use the index to detect cloned machines, which share a machine ID, product UUID
or MAC address, as well as duplicate IP addresses and clocks that are out of step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    ExistingNode,
    IdentifierKind,
    MachineIndex,
    UnknownFactError,
    is_real_mac,
)
from metalk8s_expand.operations.preflight.checks.facts import HostFacts

Identifiers = list[tuple[IdentifierKind, str | None]]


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

"""Collect the evidence about which machines run the nodes that are to be removed.

Containers outlive their kubelet, and SSH can fail or lead to another machine. So a node only counts
as down if its Lease, its minion and all of its known addresses are silent. Its etcd member is
queried with the others, in ``discovery.py``.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT
from metalk8s_expand.cluster.hosts import abandoned_hosts, duplicates
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.node_addresses import list_host_addresses
from metalk8s_expand.operations.removal import host_reset
from metalk8s_expand.operations.removal.kubelet_monitor import KubeletMonitor
from metalk8s_expand.operations.removal.planning.contacts import build_contact_at
from metalk8s_expand.operations.removal.planning.inventory import (
    MINION_RESPONDS,
    HostInventory,
    NodeInventory,
)
from metalk8s_expand.platform import tcp
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.kubernetes.readiness import API_PORT, KUBELET_PORT
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.parsing.addresses import join_host_port, parse_address
from metalk8s_expand.platform.salt.minions import PING
from metalk8s_expand.runs.scheduler import run_tasks

# What only a running node listens on. A reinstalled host has none of these.
NODE_PORTS = {
    KUBELET_PORT: "a kubelet",
    10256: "kube-proxy",
    API_PORT: "an API server",
    CLIENT_PORT: "etcd",
}
# Linux repeats a lost SYN after one second.
CONNECT_TIMEOUT_S = 1.2
# For a node whose Lease is being watched anyway, or that only its minion can show to be running.
MINION_TIMEOUT_S = 15.0
# Any other wait delays the removal.
SHORT_MINION_TIMEOUT_S = 1.5


@dataclass(frozen=True)
class _Probes:
    """The error number of each connection that was tried."""

    results: Mapping[tcp.Endpoint, int]

    def is_open(self, address: str, port: int) -> bool:
        return self.results[address, port] == 0

    def describe_listeners(self, addresses: Sequence[str]) -> list[str]:
        return [
            f"{program} listens on {join_host_port(address, port)}"
            for address in addresses
            for port, program in NODE_PORTS.items()
            if self.is_open(address, port)
        ]


def add_evidence(
    cluster: ClusterContext,
    settings: Settings,
    inventories: Sequence[NodeInventory],
    nodes: Sequence[NodeObject],
    clock: Clock,
) -> list[NodeInventory]:
    """Return the inventories with their signs of life, and with other machines of their names."""
    # A confirmed host is reset whether or not its kubelet is alive.
    monitors = {
        each.name: KubeletMonitor(cluster.kube, each.name, clock)
        for each in inventories
        if not each.is_host_confirmed
    }
    for monitor in monitors.values():
        monitor.poll()
    inventories = _add_addresses(cluster, inventories, nodes)
    inventories = _query_minions(cluster, inventories, monitors)
    # A long gap between two polls would restart their timeouts.
    for monitor in monitors.values():
        monitor.poll()
    inventories = _search_addresses(cluster, settings, inventories)
    watches = {name: monitor.wait_for_renewal() for name, monitor in monitors.items()}
    renewing = run_tasks(watches, clock, len(watches))

    def add_lease(inventory: NodeInventory) -> NodeInventory:
        name = inventory.name
        return replace(
            inventory, kubelet_is_alive=renewing[name], last_renewal=monitors[name].last_renewal
        )

    return [add_lease(each) if each.name in monitors else each for each in inventories]


def recheck(cluster: ClusterContext, inventories: Sequence[NodeInventory]) -> dict[str, list[str]]:
    """Return by name what responds now of nodes that count as down. This takes up to 3 s."""
    accepted = [each.name for each in inventories if cluster.keys().is_accepted(each.name)]
    returns = cluster.minions().collect_all_returns(accepted, PING, SHORT_MINION_TIMEOUT_S)
    addresses = [address for each in inventories for address in each.host_addresses]
    probes = _probe([(address, port) for address in addresses for port in NODE_PORTS])
    signs = {each.name: probes.describe_listeners(each.host_addresses) for each in inventories}
    for name in returns:
        signs[name].append(MINION_RESPONDS)
    return signs


def _probe(endpoints: Sequence[tcp.Endpoint]) -> _Probes:
    return _Probes(tcp.try_connections(endpoints, CONNECT_TIMEOUT_S))


def _add_addresses(
    cluster: ClusterContext, inventories: Sequence[NodeInventory], nodes: Sequence[NodeObject]
) -> list[NodeInventory]:
    """Add the addresses at which to look for each node, except those of other Ready Nodes."""
    owners: dict[str, set[str]] = {}
    for node in nodes:
        if health.find_ready_problems(node):
            continue
        for address in list_host_addresses(node):
            owners.setdefault(address, set()).add(get_name(node))

    def select(name: str, addresses: Sequence[str]) -> tuple[str, ...]:
        free = [address for address in addresses if owners.get(address, set()) <= {name}]
        return tuple(filter(_is_remote_address, dict.fromkeys(free)))

    def add(inventory: NodeInventory) -> NodeInventory:
        # Kubernetes releases the Pods of such a node whatever the removal does.
        if inventory.node is None or inventory.is_tainted_by_operator:
            return inventory
        name, own = inventory.name, inventory.recorded_addresses
        former = [host.address for host in abandoned_hosts.read(cluster, name)]
        return replace(
            inventory,
            host_addresses=select(name, own),
            former_addresses=select(name, [address for address in former if address not in own]),
        )

    return [add(inventory) for inventory in inventories]


def _is_remote_address(text: str) -> bool:
    """A Node can report any string, including an address that leads to the master itself."""
    address = parse_address(text)
    if address is None or "%" in text:
        return False
    return not (address.is_loopback or address.is_link_local or address.is_unspecified)


def _query_minions(
    cluster: ClusterContext,
    inventories: Sequence[NodeInventory],
    monitors: Mapping[str, KubeletMonitor],
) -> list[NodeInventory]:
    """Add whether each minion responds, and the duplicate hosts that ``health`` would name."""
    may_wait = any(
        monitors[each.name].last_renewal or not each.presence.is_deployed
        for each in inventories
        if each.name in monitors
    )
    timeout_s = MINION_TIMEOUT_S if may_wait else SHORT_MINION_TIMEOUT_S
    addresses = {each.name: each.last_address or "" for each in inventories}
    machines = duplicates.list_machines(cluster, addresses, timeout_s)
    nodes = {each.name: each.node for each in inventories if each.node}
    returned = duplicates.find_returned_hosts(cluster, list(addresses), nodes).duplicates

    def add(inventory: NodeInventory) -> NodeInventory:
        name = inventory.name
        responders = machines.get(name, [])
        found = [each for each in returned if each.name == name and not each.sole_address]
        if len(responders) > 1:
            found.append(duplicates.describe_copies(name, addresses[name], responders))
        own = {address for machine in responders for address in machine}
        is_on_host = inventory.is_installed_on(inventory.host) and all(
            map(inventory.is_on_host, own.intersection(inventory.recorded_addresses))
        )
        return replace(
            inventory,
            minion_is_elsewhere=bool(responders) and not is_on_host,
            duplicates=tuple(each.problem.message for each in found),
        )

    return [add(inventory) for inventory in inventories]


def _search_addresses(
    cluster: ClusterContext, settings: Settings, inventories: Sequence[NodeInventory]
) -> list[NodeInventory]:
    """Try all addresses at once, and only log in where sshd listens, to avoid its timeout."""
    endpoints = []
    for inventory in inventories:
        ssh_port = _get_ssh_port(settings, inventory)
        endpoints += [(address, ssh_port) for address in inventory.former_addresses]
        for address in _list_unexplored(inventory):
            endpoints += [(address, port) for port in (ssh_port, *NODE_PORTS)]
    probes = _probe(endpoints)

    def search(inventory: NodeInventory) -> NodeInventory:
        def log_in(addresses: Sequence[str]) -> dict[str, HostInventory]:
            port = _get_ssh_port(settings, inventory)
            listening = [address for address in addresses if probes.is_open(address, port)]
            return {each: _inspect_at(cluster, settings, inventory, each) for each in listening}

        if not inventory.duplicates:
            inventory = _add_former_hosts(cluster, inventory, log_in(inventory.former_addresses))
        return _add_responses(inventory, probes, log_in(_list_unexplored(inventory)))

    return [search(inventory) for inventory in inventories]


def _list_unexplored(inventory: NodeInventory) -> list[str]:
    return [address for address in inventory.host_addresses if not inventory.is_on_host(address)]


def _get_ssh_port(settings: Settings, inventory: NodeInventory) -> int:
    return (inventory.contact.ssh if inventory.contact else settings.defaults.ssh).port


def _inspect_at(
    cluster: ClusterContext, settings: Settings, inventory: NodeInventory, address: str
) -> HostInventory:
    was_tried = inventory.contact and inventory.contact.ssh.host == address
    if was_tried or inventory.host.has_address(address):
        return inventory.host
    contact = build_contact_at(cluster, settings, inventory.name, inventory.contact, address)
    return host_reset.inspect_host(cluster, settings, contact)


def _add_former_hosts(
    cluster: ClusterContext, inventory: NodeInventory, hosts: Mapping[str, HostInventory]
) -> NodeInventory:
    """Add the forcibly removed hosts that are on again, but have left no trace on the master."""
    found = [
        duplicates.describe_returned_host(cluster, inventory.name, address)
        for address, host in hosts.items()
        if inventory.is_installed_on(host) and not inventory.is_on_host(address)
    ]
    return replace(inventory, duplicates=tuple(each.problem.message for each in found))


def _add_responses(
    inventory: NodeInventory, probes: _Probes, hosts: Mapping[str, HostInventory]
) -> NodeInventory:
    """Add what responds at the node's addresses. ``hosts`` has those at which sshd listens."""
    machines = [inventory.host, *hosts.values()]
    # A reinstalled host cannot list its addresses until its new key is known.
    is_reinstalled = any(machine.has_new_host_key for machine in machines)
    is_missing = not (is_reinstalled or inventory.is_installed_on(inventory.host))
    listeners: list[str] = []
    found = []
    taken = set()
    unidentified = None
    for address in _list_unexplored(inventory):
        owner = next((machine for machine in machines if machine.has_address(address)), None)
        if owner and inventory.is_other_node(owner):
            taken.add(address)
            continue
        listeners += probes.describe_listeners([address])
        if owner and inventory.is_installed_on(owner):
            found.append(address)
        # A firewall may refuse other ports on behalf of a dead host, but not the kubelet's.
        responds = address in hosts or probes.results[address, KUBELET_PORT] == errno.ECONNREFUSED
        if responds and is_missing and not owner:
            unidentified = unidentified or address
    return replace(
        inventory,
        host_addresses=tuple(each for each in inventory.host_addresses if each not in taken),
        listeners=tuple(listeners),
        found_addresses=tuple(found),
        unidentified_address=unidentified,
    )

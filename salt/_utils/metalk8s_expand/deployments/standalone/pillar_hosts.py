"""Determine the roles and the address of every host, for use in pillars and certificates."""

from __future__ import annotations

import ipaddress
import json
import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypedDict

from metalk8s_expand.cluster.nodes import health, roles, ssh_annotations, termination
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip, list_internal_ips
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.standalone.cluster_description import (
    ClusterDescription,
    get_master_address,
)
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    get_annotations,
    get_labels,
    get_name,
    get_taints,
    get_uid,
)
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.platform.parsing.addresses import Address
from metalk8s_expand.platform.salt import cache

log = logging.getLogger(__name__)

# A file in the master's cache with the last accepted address of each Node, by UID.
_KNOWN_ADDRESSES_FILE = "addresses.json"


class HostData(TypedDict):
    """A node's own name, address, roles and taints: ``metalk8s:node`` in its minion's pillar."""

    name: str
    address: str
    roles: list[str]
    taints: list[dict[str, object]]


@dataclass(frozen=True)
class PillarHost:
    """A host of the cluster, known from the master's pillar or only from its Node object."""

    name: str
    # The IP address. Empty if it is unknown or cannot be trusted.
    address: str
    roles: tuple[str, ...]
    taints: tuple[Mapping[str, object], ...] = ()
    # Where its Node shows an API server. The declaration may already describe its replacement.
    api_server_address: str = ""

    def as_dict(self) -> HostData:
        return {
            "name": self.name,
            "address": self.address,
            "roles": list(self.roles),
            "taints": [dict(taint) for taint in self.taints],
        }


def collect_hosts(
    cluster: ClusterDescription,
    declared: Iterable[NodeSpec],
    registered: Sequence[NodeObject],
    known_addresses: Mapping[str, str] | None = None,
) -> dict[str, PillarHost]:
    """Merge the bootstrap node, the pillar's node list and the Node objects into hosts by name.

    ``declared`` are the nodes in the pillar, and ``registered`` the Node objects in the API. A
    declared node takes precedence over the Node object of the same name. It also takes precedence
    over a bootstrap node of the same name, unless both have the same address.

    ``known_addresses`` is the result of ``load_known_addresses``. If two undeclared Nodes claim the
    same address, the one that already had it keeps it.

    The roles of an undeclared node come from the labels of its Node, which the NodeRestriction
    admission plugin protects. They never come from grains or annotations, which a host can write.
    """
    bootstrap = parse_bootstrap_host(cluster)
    api_servers = {
        get_name(node_obj): node_obj for node_obj in registered if _is_deployed_master(node_obj)
    }
    trusted_hosts = {}
    for node in declared:
        taints = tuple(taint.as_dict() for taint in node.taints)
        api_server_address = _locate_api_server(node, api_servers.get(node.name))
        trusted_hosts[node.name] = PillarHost(
            node.name, node.address, node.roles, taints, api_server_address
        )
    declared_bootstrap = trusted_hosts.get(bootstrap.name)
    if declared_bootstrap is None or declared_bootstrap.address == bootstrap.address:
        trusted_hosts[bootstrap.name] = bootstrap

    undeclared = [node_obj for node_obj in registered if get_name(node_obj) not in trusted_hosts]
    undeclared_hosts = _collect_undeclared_hosts(
        cluster, undeclared, trusted_hosts.values(), known_addresses or {}
    )
    # A master that is yet to be renamed has lost its address to the new entry, but still serves.
    worker_addresses = {
        host.address for host in trusted_hosts.values() if roles.MASTER not in host.roles
    }
    for name in undeclared_hosts.keys() & api_servers.keys():
        address = get_internal_ip(api_servers[name])
        if address in worker_addresses:
            undeclared_hosts[name] = replace(undeclared_hosts[name], api_server_address=address)
    return {**undeclared_hosts, **trusted_hosts}


def parse_bootstrap_host(cluster: ClusterDescription) -> PillarHost:
    bootstrap = cluster["bootstrap"]
    taints = roles.build_taints(bootstrap.get("taints") or ())
    return PillarHost(
        name=str(bootstrap["name"]),
        address=get_master_address(cluster),
        roles=tuple(bootstrap["roles"]),
        taints=tuple(taint.as_dict() for taint in taints),
    )


def load_known_addresses(opts: Mapping[str, Any]) -> dict[str, str]:
    """Return the IP address of each Node by UID, as last saved in the Salt master's cache."""
    try:
        path = cache.locate_directory(opts) / _KNOWN_ADDRESSES_FILE
        known_addresses = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return {}
    return known_addresses if isinstance(known_addresses, dict) else {}


def save_known_addresses(
    opts: Mapping[str, Any],
    previous: Mapping[str, str],
    registered: Sequence[NodeObject],
    hosts: Mapping[str, PillarHost],
) -> None:
    """Save the IP address of each Node by UID in the Salt master's cache, if any has changed.

    If two Nodes later claim the same address, this tells which one had it first. A Node without an
    address in ``hosts`` keeps the one in ``previous``. A write error is only logged.
    """
    if not registered:
        return
    current = {}
    for node_obj in registered:
        uid = get_uid(node_obj)
        host = hosts.get(get_name(node_obj))
        address = host.address if host and host.address else previous.get(uid)
        if uid and address:
            current[uid] = address
    if current == previous:
        return
    try:
        content = json.dumps(current, sort_keys=True)
        cache.store_file(str(cache.locate_directory(opts)), _KNOWN_ADDRESSES_FILE, content)
    except OSError as error:
        log.warning("the addresses of the Nodes were not stored: %s", error)


def _collect_undeclared_hosts(
    cluster: ClusterDescription,
    nodes: Sequence[NodeObject],
    trusted_hosts: Iterable[PillarHost],
    known_addresses: Mapping[str, str],
) -> dict[str, PillarHost]:
    """Return a host for each Node object that the pillar does not list, by name.

    A kubelet reports its own address, which ends up in its certificates. The address is therefore
    left empty if it belongs to another host, or to the Pod or Service network.
    """
    hosts = [_parse_node(node_obj) for node_obj in nodes]
    claims = {host.name: _parse_routable_address(host.address) for host in hosts}
    # The Nodes that claim the same address as last time.
    incumbents = set()
    for node_obj in nodes:
        name = get_name(node_obj)
        if known_addresses.get(get_uid(node_obj)) == str(claims[name]):
            incumbents.add(name)
    claim_counts = Counter(claims.values())
    incumbent_counts = Counter(claims[name] for name in incumbents)

    trusted_addresses = {_parse_routable_address(host.address) for host in trusted_hosts}
    cluster_networks = [
        ipaddress.ip_network(cluster["networks"]["pod"]),
        ipaddress.ip_network(cluster["networks"]["service"]),
    ]

    def can_keep(name: str) -> bool:
        address = claims[name]
        if address is None or address in trusted_addresses:
            return False
        if any(address in network for network in cluster_networks):
            return False
        if claim_counts[address] == 1:
            return True
        return name in incumbents and incumbent_counts[address] == 1

    return {
        host.name: replace(host, address=str(claims[host.name]) if can_keep(host.name) else "")
        for host in hosts
    }


def _is_deployed_master(node_obj: NodeObject) -> bool:
    is_master = roles.has_role(node_obj, roles.MASTER)
    return is_master and health.is_deployed(node_obj) and not termination.is_terminating(node_obj)


def _locate_api_server(node: NodeSpec, master: NodeObject | None) -> str:
    if master is None:
        return ""
    # The host of a Node that is not Ready may have moved to the declared address.
    if node.address in list_internal_ips(master) or health.find_ready_problems(master):
        return node.address
    return str(_parse_routable_address(get_internal_ip(master)) or node.address)


def _parse_node(node_obj: NodeObject) -> PillarHost:
    ssh_host = get_annotations(node_obj).get(ssh_annotations.HOST)
    taints = get_taints(node_obj)
    return PillarHost(
        name=get_name(node_obj),
        address=get_internal_ip(node_obj) or str(ssh_host or ""),
        roles=roles.parse_roles(get_labels(node_obj)),
        taints=tuple(taint for taint in taints if roles.is_core_role_key(taint.get("key"))),
    )


def _parse_routable_address(text: str) -> Address | None:
    """Parse an IP address. Return None unless it is one that other nodes could connect to."""
    try:
        return addresses.parse_address(scalars.address(text))
    except scalars.InvalidValueError:
        return None

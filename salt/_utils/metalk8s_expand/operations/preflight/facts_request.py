"""Build the request that tells the facts script which facts to gather."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from itertools import product
from typing import TypedDict

from metalk8s_expand.cluster.config.preflight import CheckName, Thresholds
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks import (
    leftovers,
    network,
    resources,
    software,
    system,
)
from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS, list_etcd_ports
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts
from metalk8s_expand.platform.parsing.addresses import parse_address

# For test labs: see ``InspectedHost`` in ``remote/host_facts.py``.
HostReadOverrides = Mapping[str, str | float]


class ListenRequest(TypedDict):
    """The host listens on ``address`` until all ``peers`` have connected, or the window ends."""

    address: str
    peers: Sequence[str]


class FsyncRequest(TypedDict):
    """The benchmark stops at whichever limit it reaches first."""

    path: str
    writes: int
    seconds: float


class WorkloadPathsRequest(TypedDict):
    peers: Sequence[str]
    mtu: int


class FactsRequest(TypedDict, total=False):
    """The argument of the facts script. A missing key skips a test or selects a default."""

    node: str
    # The names of the facts to gather. By default, all of them.
    only: Sequence[str]
    # The time limits of the whole script, of one connection, and of ``listen`` and ``retry``.
    seconds: float
    timeout: float
    window: float
    modules: Sequence[str]
    sysctls: Sequence[str]
    sysctl_ini: bool
    directories: Sequence[str]
    packages: Sequence[str]
    services: Sequence[str]
    # Paths whose existence is reported.
    leftovers: Sequence[str]
    # Ports whose listening process is reported.
    ports: Sequence[int]
    # (host, port) to try once, and those of other new etcd nodes, which may not listen yet.
    connect: Sequence[tuple[str, int]]
    retry: Sequence[tuple[str, int]]
    # The networks in which the host's addresses are tested for duplicates.
    arp: Sequence[str]
    # Addresses whose gateway and path MTU are tested.
    paths: Sequence[str]
    workload_paths: WorkloadPathsRequest
    # For the firewall's chains.
    ip_version: int
    resolve: Sequence[str]
    # An address to look up in the routing table.
    route: str
    # By port.
    listen: Mapping[int, ListenRequest]
    # Whether etcd is new to a host that has its minion, so that it may listen on the etcd ports.
    adds_etcd: bool
    fsync: FsyncRequest
    sources: HostReadOverrides


def build_request(
    node: NodeSpec,
    cluster: ClusterFacts,
    thresholds: Thresholds,
    new_members: Mapping[str, str] = {},
    sources: HostReadOverrides | None = None,
) -> FactsRequest:
    """``new_members`` has the addresses of all new etcd nodes, which also connect to each other."""
    profile = cluster.get_profile(node)
    requirements = profile.requirements
    endpoints = [endpoint for endpoint in cluster.endpoints if endpoint.host != node.address]
    hostnames = {endpoint.host for endpoint in endpoints if parse_address(endpoint.host) is None}
    api_servers = {endpoint.host for endpoint in endpoints if endpoint.check == CheckName.API}
    members = [address for name, address in cluster.etcd_peers.items() if name != node.name]
    request: FactsRequest = {
        "node": node.name,
        "seconds": thresholds.probe_timeout_s,
        "timeout": thresholds.connect_timeout_s,
        "modules": system.MODULES,
        "sysctls": system.list_sysctls_to_query(profile),
        "sysctl_ini": bool(requirements.sysctls),
        "directories": resources.DIRECTORIES,
        "packages": software.list_packages_to_query(requirements),
        "services": software.list_services_to_query(requirements),
        "leftovers": (*leftovers.LEFTOVERS, *health.list_static_pod_manifests(roles.CORE)),
        "ports": [rule.port for rule in requirements.get_ports(node.roles)],
        "connect": [
            *((endpoint.host, endpoint.port) for endpoint in endpoints),
            *product(members, list_etcd_ports(node)),
        ],
        "arp": [node.address, *cluster.workload_plane],
        # These serve as a sample of the paths to all nodes.
        "paths": sorted(api_servers - hostnames),
        "ip_version": 6 if ":" in node.address else 4,
        "resolve": sorted(hostnames),
        "sources": dict(sources or {}),
    }
    if cluster.service_cidr:
        request["route"] = str(next(iter(ipaddress.ip_network(cluster.service_cidr).hosts())))
    if cluster.workload_mtu and network.has_separate_workload_plane(node, cluster):
        peers = [peer.workload_address for peer in network.select_workload_peers(node, cluster)]
        request["workload_paths"] = {"peers": peers, "mtu": cluster.workload_mtu}
    if node.is_etcd:
        joining = [each for each in new_members.values() if each not in (node.address, *members)]
        listener: ListenRequest = {"address": node.address, "peers": [*members, *joining]}
        added_roles = cluster.added_roles.get(node.name, ())
        request["listen"] = dict.fromkeys(ETCD_PORTS, listener)
        request["adds_etcd"] = node.name in cluster.preparations or roles.ETCD in added_roles
        request["retry"] = list(product(joining, ETCD_PORTS))
        request["window"] = thresholds.etcd_window_s
        request["fsync"] = {"path": resources.ETCD, "writes": 500, "seconds": 3}
    return request

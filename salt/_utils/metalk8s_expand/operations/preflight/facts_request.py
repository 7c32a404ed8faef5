"""Build the request that tells the facts script which facts to gather."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping, Sequence
from itertools import product
from typing import TypedDict

from metalk8s_expand.cluster.config.preflight import CheckName, Thresholds
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.cluster_wide.known_profiles import DEFAULT_PROFILE
from metalk8s_expand.operations.preflight.checks import (
    firewall,
    leftovers,
    network,
    resources,
    software,
    system,
)
from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS, list_etcd_ports
from metalk8s_expand.operations.preflight.checks.context import ClusterFacts
from metalk8s_expand.operations.preflight.checks.packet_filter import CLUSTER_CHAINS, CLUSTER_TABLES
from metalk8s_expand.platform.parsing.addresses import parse_address

# The disk benchmark stops at whichever limit it reaches first.
MAX_FSYNC_WRITES = 500
MAX_FSYNC_DURATION_S = 3

# For test labs whose hosts share one machine: maps a path to the path that the script reads
# instead. See InspectedHost in ``remote/host_facts.py`` for the keys that are not paths.
HostReadOverrides = Mapping[str, str | float]


class ListenRequest(TypedDict):
    """Tells a new host to listen on some ports, to see whether other nodes can connect.

    The host listens on ``address`` until every address in ``peers`` has connected to each port, or
    until the time is up.
    """

    address: str
    ports: Sequence[int]
    peers: Sequence[str]


class FsyncRequest(TypedDict):
    """Tells a host to benchmark synchronous writes at ``path``, up to a count and a time limit."""

    path: str
    writes: int
    seconds: float


class WorkloadPathsRequest(TypedDict):
    """Tells a host to ping other nodes over the network for Pods, with packets of ``mtu`` bytes."""

    peers: Sequence[str]
    mtu: int


class ClusterRules(TypedDict):
    """The firewall tables and chains that Kubernetes manages, which a host need not report."""

    tables: Sequence[str]
    # Prefixes of chain names.
    chains: Sequence[str]


class FactsRequest(TypedDict, total=False):
    """The JSON argument of the facts script.

    A missing key skips the corresponding test or selects its default.
    """

    # The node's name.
    node: str
    # The time limit of the whole script.
    seconds: float
    # The timeout of a single connection.
    timeout: float
    # How many seconds to listen for other etcd nodes, and to keep trying to connect to them.
    window: float
    modules: Sequence[str]
    sysctls: Sequence[str]
    # Whether to also read the sysctl files as INI files, as some deployments do.
    sysctl_ini: bool
    directories: Sequence[str]
    packages: Sequence[str]
    services: Sequence[str]
    # Paths whose existence is reported.
    leftovers: Sequence[str]
    # Ports whose listening process is reported.
    ports: Sequence[int]
    # (host, port) to connect to once.
    connect: Sequence[tuple[str, int]]
    # (host, port) to keep trying for up to ``window`` seconds.
    retry: Sequence[tuple[str, int]]
    # The host's own addresses in these networks are probed for duplicates.
    arp: Sequence[str]
    # Addresses whose gateway and path MTU are tested.
    paths: Sequence[str]
    # The IP version whose firewall rules are listed.
    filters: int
    cluster_rules: ClusterRules
    # Hostnames to resolve.
    resolve: Sequence[str]
    # An address to look up in the routing table.
    route: str | None
    listen: ListenRequest
    # Whether etcd is new to a host that has its minion, so that its etcd ports must be tested.
    adds_etcd: bool
    fsync: FsyncRequest
    workload_paths: WorkloadPathsRequest
    sources: HostReadOverrides


# The part of the request that does not depend on the node. ``build_request`` adapts the packages,
# services and sysctls to the node's deployment.
DEFAULT_REQUEST: FactsRequest = {
    "modules": system.MODULES,
    "sysctls": system.list_sysctls_to_query(DEFAULT_PROFILE),
    "directories": resources.DIRECTORIES,
    "packages": software.list_packages_to_query(DEFAULT_PROFILE.requirements),
    "services": software.list_services_to_query(DEFAULT_PROFILE.requirements),
    "leftovers": (*leftovers.LEFTOVERS, *health.list_static_pod_manifests(roles.CORE)),
}


def build_request(
    node: NodeSpec,
    cluster: ClusterFacts,
    thresholds: Thresholds,
    new_members: Mapping[str, str] = {},
    sources: HostReadOverrides | None = None,
) -> FactsRequest:
    """Return the request for a node's host.

    ``new_members`` has the addresses of all new etcd nodes by name. They all listen at the same
    time, so they can test their connections to each other.
    """
    endpoints = [endpoint for endpoint in cluster.endpoints if endpoint.host != node.address]
    hostnames = {endpoint.host for endpoint in endpoints if parse_address(endpoint.host) is None}
    # The paths to the API servers serve as a sample of the paths to all nodes.
    api_addresses = [
        endpoint.host
        for endpoint in endpoints
        if endpoint.check == CheckName.API and endpoint.host not in hostnames
    ]
    profile = cluster.get_profile(node)
    requirements = profile.requirements
    services = ipaddress.ip_network(cluster.service_cidr) if cluster.service_cidr else None
    request: FactsRequest = {
        **DEFAULT_REQUEST,
        "packages": software.list_packages_to_query(requirements),
        "services": software.list_services_to_query(requirements),
        "sysctls": system.list_sysctls_to_query(profile),
        "ports": software.list_ports_to_query(requirements, node.roles),
        "node": node.name,
        "seconds": thresholds.probe_timeout_s,
        "timeout": thresholds.connect_timeout_s,
        "connect": [(endpoint.host, endpoint.port) for endpoint in endpoints],
        "arp": [node.address, *cluster.workload_plane],
        "paths": list(dict.fromkeys(api_addresses)),
        "filters": firewall.get_ip_version(node.address),
        "cluster_rules": {"tables": CLUSTER_TABLES, "chains": CLUSTER_CHAINS},
        "resolve": sorted(hostnames),
        "route": str(services[min(1, services.num_addresses - 1)]) if services else None,
        "sources": dict(sources or {}),
    }
    if added_roles := cluster.added_roles.get(node.name):
        request["adds_etcd"] = roles.ETCD in added_roles
    if node.name in cluster.preparations:
        request["adds_etcd"] = node.is_etcd
    if requirements.sysctls:
        request["sysctl_ini"] = True
    if cluster.workload_mtu and (peers := network.select_ping_targets(node, cluster)):
        request["workload_paths"] = {"peers": peers, "mtu": cluster.workload_mtu}
    if node.is_etcd:
        _add_etcd_tests(request, node, cluster, thresholds, new_members)
    elif node.is_master:
        members = cluster.etcd_peers.values()
        request["connect"] = [*request["connect"], *product(members, list_etcd_ports(node))]
    return request


def _add_etcd_tests(
    request: FactsRequest,
    node: NodeSpec,
    cluster: ClusterFacts,
    thresholds: Thresholds,
    new_members: Mapping[str, str],
) -> None:
    existing = [address for name, address in cluster.etcd_peers.items() if name != node.name]
    joining = [
        address
        for name, address in new_members.items()
        if name != node.name and address not in existing
    ]
    request["connect"] = list(dict.fromkeys([*request["connect"], *product(existing, ETCD_PORTS)]))
    request["retry"] = list(product(joining, ETCD_PORTS))
    request["listen"] = {
        "address": node.address,
        "ports": ETCD_PORTS,
        "peers": list(dict.fromkeys([*existing, *joining])),
    }
    request["window"] = thresholds.etcd_window_s
    request["fsync"] = {
        "path": resources.ETCD,
        "writes": MAX_FSYNC_WRITES,
        "seconds": MAX_FSYNC_DURATION_S,
    }

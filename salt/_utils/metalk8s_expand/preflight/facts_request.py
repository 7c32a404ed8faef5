"""Build the request that tells a host which facts to gather."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

from metalk8s_expand.config.thresholds import Thresholds
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.parsing.addresses import parse_address
from metalk8s_expand.preflight.checks import (
    firewall,
    leftovers,
    links,
    network,
    repositories,
    resources,
    software,
    system,
)
from metalk8s_expand.preflight.checks.context import ClusterFacts
from metalk8s_expand.preflight.checks.packet_filter.nftables import CLUSTER_TABLES
from metalk8s_expand.preflight.checks.packet_filter.rules import CLUSTER_CHAINS

FSYNC_WRITES = 500
FSYNC_SECONDS = 3

# The request for a host whose node is unknown. The saltenv of a node may have other lists.
DEFAULT_REQUEST: Mapping[str, Any] = {
    "modules": system.MODULES,
    "sysctls": system.SYSCTLS,
    "directories": resources.DIRECTORIES,
    "packages": software.list_packages_to_query(None),
    "services": software.list_services_to_query(None),
    "leftovers": leftovers.LEFTOVERS,
}


def build_request(
    node: NodeSpec,
    surroundings: ClusterFacts,
    thresholds: Thresholds,
    joining: Mapping[str, str] = {},
    sources: Mapping[str, Any] = {},
) -> dict[str, Any]:
    """Return the argument of the probe as a JSON object.

    ``joining`` holds the addresses of the other new etcd nodes by name; these listen at the same
    time. ``sources`` redirects paths of the host and shifts its clock, for hosts that share one
    machine.
    """
    others = [one for one in surroundings.endpoints if one.host != node.address]
    places = [(one.host, one.port) for one in others]
    # The API servers stand for all Nodes.
    api_servers = [one.host for one in others if one.check == "api" and parse_address(one.host)]
    lists = surroundings.lists.get(node.version)
    route = None
    if surroundings.service_cidr:
        services = ipaddress.ip_network(surroundings.service_cidr)
        route = str(services[min(1, services.num_addresses - 1)])
    asked = {
        **DEFAULT_REQUEST,
        "packages": software.list_packages_to_query(lists),
        "services": software.list_services_to_query(lists),
        "ports": software.list_ports_to_query(lists, node.roles),
        "node": node.name,
        "seconds": thresholds.probe_timeout_s,
        "timeout": thresholds.connect_timeout_s,
        "connect": places,
        "paths": [*dict.fromkeys(api_servers)],
        "filters": firewall.get_ip_version(node.address),
        "cluster_rules": {"tables": CLUSTER_TABLES, "chains": CLUSTER_CHAINS},
        "resolve": sorted({host for host, _ in places if parse_address(host) is None}),
        "route": route,
        "sources": dict(sources),
    }
    if lists is not None:
        asked["repositories"] = {
            "channels": repositories.CHANNELS,
            "packages": repositories.OS_PACKAGES,
        }
    if surroundings.workload_mtu and (peers := links.select_peers(node, surroundings)):
        asked["workload_paths"] = {"peers": peers, "mtu": surroundings.workload_mtu}
    if node.is_etcd:
        asked.update(_etcd_request(node, surroundings, thresholds, joining, places))
    return json.loads(json.dumps(asked))  # type: ignore[no-any-return]


def _etcd_request(
    node: NodeSpec,
    surroundings: ClusterFacts,
    thresholds: Thresholds,
    joining: Mapping[str, str],
    places: Sequence[tuple[str, int]],
) -> dict[str, Any]:
    members = [address for name, address in surroundings.etcd_peers.items() if name != node.name]
    newcomers = [address for name, address in joining.items() if name != node.name]
    return {
        "connect": [*dict.fromkeys([*places, *product(members, network.ETCD_PORTS)])],
        "retry": [*product([one for one in newcomers if one not in members], network.ETCD_PORTS)],
        "listen": {
            "address": node.address,
            "ports": network.ETCD_PORTS,
            "peers": [*dict.fromkeys([*members, *newcomers])],
        },
        "window": thresholds.etcd_window_s,
        "fsync": {"path": resources.ETCD, "writes": FSYNC_WRITES, "seconds": FSYNC_SECONDS},
    }

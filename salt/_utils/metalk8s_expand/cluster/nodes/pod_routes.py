"""Decide from a host's routing table whose Pods it has a route to. This module does no I/O.

Calico's BGP mesh and flannel's host-gw backend both route a node's Pods through that node's own
address, and record this address on the Node. Other Pod networks are not recognized.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import awaits_pod_test
from metalk8s_expand.cluster.nodes.node_addresses import get_pod_cidr, list_calico_addresses
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_annotations, get_name
from metalk8s_expand.platform.parsing.addresses import canonicalize, is_in_network
from metalk8s_expand.platform.sanitize import sanitize

# Calico starts its BGP daemon, BIRD, in graceful restart mode. It installs and announces no route
# until every peer has responded or this time has passed. See "graceful restart wait" in
# https://github.com/projectcalico/bird/blob/v0.3.3/doc/bird.sgml#L445
# Calico's nodeMeshMaxRestartTime does not shorten it:
# https://github.com/projectcalico/calico/issues/7144
BGP_STARTUP_WAIT_S = 240.0
CALICO_PREFIX = "projectcalico.org/"
FLANNEL_PREFIX = "flannel.alpha.coreos.com/"

# The destination networks of a host's routes, by gateway.
RoutingTable = Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class Peer:
    """A Node as a member of the Pod network."""

    name: str
    is_ready: bool
    # Whether its Pod test has failed or has yet to run.
    awaits_test: bool
    # The next hop to its Pods. Empty if its network plugin is not recognized or has never run.
    gateway: str
    # An address in one of its Pod subnets, if the Node has one.
    pod_address: str
    uses_bgp: bool

    @classmethod
    def from_node(cls, node_obj: NodeObject) -> Peer:
        annotations = get_annotations(node_obj)
        calico_addresses = list_calico_addresses(node_obj)
        uses_vxlan = f"{CALICO_PREFIX}IPv4VXLANTunnelAddr" in annotations
        uses_bgp = bool(calico_addresses) and not uses_vxlan
        gateway = pod_address = ""
        if uses_bgp:
            gateway = calico_addresses[0]
            pod_address = annotations.get(f"{CALICO_PREFIX}IPv4IPIPTunnelAddr", "")
        elif annotations.get(f"{FLANNEL_PREFIX}backend-type") == "host-gw":
            pod_address = get_pod_cidr(node_obj).partition("/")[0]
            key = "public-ipv6" if ":" in pod_address else "public-ip"
            gateway = canonicalize(sanitize(annotations.get(FLANNEL_PREFIX + key, "")))
        return cls(
            get_name(node_obj),
            is_ready=health.is_ready(node_obj),
            awaits_test=awaits_pod_test(node_obj),
            gateway=gateway,
            pod_address=pod_address,
            uses_bgp=uses_bgp,
        )

    def has_route_in(self, table: RoutingTable) -> bool:
        networks = table.get(self.gateway, ())
        if not self.pod_address:
            return bool(networks)
        return any(is_in_network(self.pod_address, network) for network in networks)


def list_dead_bgp_peers(peers: Iterable[Peer]) -> list[str]:
    """Return the names of the Nodes that BIRD waits for, although they are not Ready."""
    return [peer.name for peer in peers if peer.uses_bgp and not peer.is_ready]


def parse_table(output: object) -> RoutingTable | None:
    """Parse the output of ``ip -json route``. Return None for anything else."""
    table: dict[str, list[str]] = {}
    try:
        for route in json.loads(str(output)):
            if route.get("gateway") and route["dst"] != "default":
                table.setdefault(str(route["gateway"]), []).append(str(route["dst"]))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        return None
    return table

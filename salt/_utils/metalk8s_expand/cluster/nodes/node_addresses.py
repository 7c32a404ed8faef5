"""Read the IP addresses and the Pod subnet of a Node."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping

from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_annotations, get_name
from metalk8s_expand.platform.parsing.addresses import canonicalize
from metalk8s_expand.platform.sanitize import sanitize

# calico-node records its host's address on the workload plane here, with a prefix length.
CALICO_ADDRESS_ANNOTATIONS = ("projectcalico.org/IPv4Address", "projectcalico.org/IPv6Address")


def list_internal_ips(node_obj: NodeObject) -> list[str]:
    """Return the InternalIP addresses that the Node's kubelet reports, the primary one first."""
    status = node_obj.get("status") or {}
    return [
        canonicalize(sanitize(entry.get("address", "")))
        for entry in status.get("addresses") or ()
        if entry.get("type") == "InternalIP"
    ]


def list_host_addresses(node_obj: NodeObject) -> list[str]:
    """Return the addresses of the Node's host on the control plane and on the workload plane."""
    return [*list_internal_ips(node_obj), *list_calico_addresses(node_obj)]


def list_calico_addresses(node_obj: NodeObject) -> list[str]:
    interfaces = filter(None, map(get_annotations(node_obj).get, CALICO_ADDRESS_ANNOTATIONS))
    return [canonicalize(sanitize(each.partition("/")[0])) for each in interfaces]


def get_calico_subnet(node_obj: NodeObject) -> str:
    """Return the IPv4 subnet of the Node's host on the workload plane, or "" if it is unknown."""
    interface = get_annotations(node_obj).get(CALICO_ADDRESS_ANNOTATIONS[0], "")
    try:
        return str(ipaddress.IPv4Interface(interface).network) if "/" in interface else ""
    except ValueError:
        return ""


def get_internal_ip(node_obj: NodeObject) -> str:
    """Return the Node's primary InternalIP, or "" if its kubelet has not reported one yet."""
    return next(iter(list_internal_ips(node_obj)), "")


def get_pod_cidr(node_obj: NodeObject) -> str:
    return (node_obj.get("spec") or {}).get("podCIDR") or ""


def list_etcd_nodes(
    declared: Mapping[str, NodeSpec], nodes: Iterable[NodeObject]
) -> frozenset[str]:
    labeled = [get_name(node_obj) for node_obj in nodes if roles.has_role(node_obj, roles.ETCD)]
    return frozenset([*labeled, *(name for name, node in declared.items() if node.is_etcd)])


def collect_node_addresses(
    declared: Mapping[str, NodeSpec], nodes: Iterable[NodeObject]
) -> dict[str, list[str]]:
    """Return all known addresses of each node by name, for matching nodes with etcd members.

    Each list starts with the node's address in the pillar (``declared``), or "" if it is not in the
    pillar. The InternalIPs of its Node follow. ``etcd.members.find_by_node`` expects this form.
    """
    addresses = {name: [node.address] for name, node in declared.items()}
    for node_obj in nodes:
        node_addresses = addresses.setdefault(get_name(node_obj), [""])
        node_addresses.extend(list_internal_ips(node_obj))
    return addresses

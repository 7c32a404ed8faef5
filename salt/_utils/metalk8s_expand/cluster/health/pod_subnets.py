"""Check that each Node has, or can get, a subnet for its Pods (``spec.podCIDR``).

flannel takes the Pods' addresses from that subnet. MetalK8s's Calico allocates addresses itself,
and works without one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_network

from metalk8s_expand.cluster.nodes.health import NODE_DAEMON_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_pod_cidr
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, NodeObject, get_name
from metalk8s_expand.platform.messages import Notice, describe_node

HINT = "free a subnet by removing an unused Node, or enlarge the Pod network"


def are_used(kube: Kube) -> bool:
    """Return whether the cluster's network plugin needs a podCIDR on every Node."""
    return bool(_find_system_pod(kube, f"{NODE_DAEMON_LABEL}=flannel"))


def find_subnet_problems(node_obj: NodeObject) -> list[Notice]:
    if get_pod_cidr(node_obj):
        return []
    message = f"has no podCIDR, so no Pod can start on it; if the Pod network is full, {HINT}"
    return [describe_node("pod-cidr-missing", get_name(node_obj), message)]


def predict_shortage(
    kube: Kube, nodes: Iterable[NodeObject], names: Collection[str]
) -> list[Notice]:
    """Return a warning if the Pod network has too few free subnets for these nodes."""
    if not names or not are_used(kube):
        return []
    try:
        network = ip_network(_read_cluster_cidr(kube), strict=False)
    except ValueError:
        return []
    subnets = {
        get_name(node_obj): ip_network(get_pod_cidr(node_obj), strict=False)
        for node_obj in nodes
        if get_pod_cidr(node_obj)
    }
    used = {subnet for subnet in subnets.values() if subnet.network_address in network}
    if not used:
        return []
    sizes = [subnet.num_addresses for subnet in used]
    free = max(0, network.num_addresses - sum(sizes)) // min(sizes)
    waiting = [name for name in names if name not in subnets]
    if len(waiting) <= free:
        return []
    message = (
        f"the Pod network {network} has a free subnet (podCIDR) for {free} of these nodes, and a"
        f" node without one will fail: {format_first_names(waiting)}; {HINT}"
    )
    return [Notice("pod-cidr-exhausted", message)]


def _read_cluster_cidr(kube: Kube) -> str:
    """Return the primary network that the controller manager divides, or "" if it is unknown."""
    pod = _find_system_pod(kube, "component=kube-controller-manager")
    for container in (pod.get("spec") or {}).get("containers") or ():
        for argument in container.get("command") or ():
            flag, _, networks = str(argument).partition("=")
            if flag == "--cluster-cidr":
                return networks.partition(",")[0]
    return ""


def _find_system_pod(kube: Kube, selector: str) -> JsonObject:
    path = f"/api/v1/namespaces/{SYSTEM_NAMESPACE}/pods"
    page = kube.request("GET", path, query={"labelSelector": selector, "limit": "1"}) or {}
    pods: list[JsonObject] = page.get("items") or [{}]
    return pods[0]

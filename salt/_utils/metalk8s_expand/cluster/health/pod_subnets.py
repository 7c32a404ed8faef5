"""Check that a Node has a subnet for its Pods (``spec.podCIDR``).

flannel takes the Pods' addresses from that subnet. MetalK8s's Calico allocates addresses itself,
and works without one.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.health import NODE_DAEMON_LABEL
from metalk8s_expand.cluster.nodes.node_addresses import get_pod_cidr
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, NodeObject, get_name
from metalk8s_expand.platform.messages import Notice, describe_node


def are_used(kube: Kube) -> bool:
    query = {"labelSelector": f"{NODE_DAEMON_LABEL}=flannel", "limit": "1"}
    page = kube.request("GET", f"/api/v1/namespaces/{SYSTEM_NAMESPACE}/pods", query=query) or {}
    return bool(page.get("items"))


def find_subnet_problems(node_obj: NodeObject) -> list[Notice]:
    if get_pod_cidr(node_obj):
        return []
    message = (
        "has no podCIDR, so no Pod can start on it; if the Pod network is full, free a subnet by"
        " removing an unused Node, or enlarge the Pod network"
    )
    return [describe_node("pod-cidr-missing", get_name(node_obj), message)]

"""Read what MetalK8s's registry operator keeps for one node."""

from __future__ import annotations

from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.removal.drain.api import list_pods

ARCHIVES = "/apis/metalk8s.scality.com/v1alpha1/nodesolutionarchives"
AGENT = "metalk8s-registry-node-agent"


def list_archives(kube: Kube, node: str) -> tuple[str, ...] | None:
    """Return the sorted names of a node's NodeSolutionArchives, or None without the permission.

    A cluster without the operator has none. The list has one object for each archive and registry
    node, however many other nodes there are.
    """
    try:
        archives = kube.listed(ARCHIVES)
    except UnreachableError as error:
        # The role of an earlier release lacks this permission, and removals must keep working.
        if error.cause != FORBIDDEN:
            raise
        return None
    on_node = [item for item in archives if (item.get("spec") or {}).get("nodeName") == node]
    return tuple(sorted(map(get_name, on_node)))


def list_agents(kube: Kube, node: str) -> list[str]:
    """Return the names of the registry agent's Pods on a node."""
    pods = list_pods(kube, node)
    return [get_name(pod) for pod in pods if get_labels(pod).get("app.kubernetes.io/name") == AGENT]

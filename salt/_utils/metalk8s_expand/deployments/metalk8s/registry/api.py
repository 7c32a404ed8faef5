"""List the objects of MetalK8s's container image registry that belong to one node.

These are the NodeSolutionArchives, one for each image archive that the node stores, and the Pods of
the agent that manages them.
"""

from __future__ import annotations

from metalk8s_expand.operations.removal.drain.api import list_pods
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_labels, get_name

ARCHIVES = "/apis/metalk8s.scality.com/v1alpha1/nodesolutionarchives"
AGENT_APP_NAME = "metalk8s-registry-node-agent"


def list_archives(kube: Kube, node: str) -> tuple[str, ...] | None:
    """Return the sorted names of the image registry's NodeSolutionArchive objects for a node.

    Return None if RBAC forbids listing them. A cluster without MetalK8s's registry operator has
    none. The objects of all nodes are fetched, but there is only one per archive and registry node,
    so the response stays small in a large cluster.
    """
    try:
        archives = kube.list_all(ARCHIVES)
    except UnreachableError as error:
        # The RBAC role of an earlier release lacks this permission, and removals must keep working.
        if error.cause != FORBIDDEN:
            raise
        return None
    names = []
    for archive in archives:
        spec = archive.get("spec") or {}
        if spec.get("nodeName") == node:
            names.append(get_name(archive))
    return tuple(sorted(names))


def list_agents(kube: Kube, node: str) -> list[str]:
    """Return the names of the ``metalk8s-registry-node-agent`` Pods on a node."""
    pods = list_pods(kube, node)
    return [
        get_name(pod)
        for pod in pods
        if get_labels(pod).get("app.kubernetes.io/name") == AGENT_APP_NAME
    ]

"""List the archives and agent Pods that MetalK8s's registry operator runs on one node."""

from __future__ import annotations

from metalk8s_expand.clients.kubernetes.api import FORBIDDEN
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.errors import UnreachableError
from metalk8s_expand.removal.drain.api import list_pods

ARCHIVES = "/apis/metalk8s.scality.com/v1alpha1/nodesolutionarchives"
AGENT_APP_NAME = "metalk8s-registry-node-agent"


def list_archives(kube: Kube, node: str) -> tuple[str, ...] | None:
    """Return the sorted names of a node's NodeSolutionArchives, or None without the permission.

    A cluster without the operator has none. The API has one object per archive and registry node,
    so the request stays small in a large cluster.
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
    """Return the names of the registry agent's Pods on a node."""
    pods = list_pods(kube, node)
    return [
        get_name(pod)
        for pod in pods
        if get_labels(pod).get("app.kubernetes.io/name") == AGENT_APP_NAME
    ]

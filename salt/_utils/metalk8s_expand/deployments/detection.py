"""Tell which deployment a saltenv contains. A missing saltenv contains neither.

Only the existence of states counts, so a file that cannot be parsed does not change the answer. The
file server caches its lookups for the whole command, and raises UnreachableError if it fails.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.manifest import VERSION_LABEL
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS, format_saltenv

RENEWAL = "metalk8s.orchestrate.renew_certificates"
APISERVER_PROXY = "metalk8s.roles.node.apiserver_proxy"


def is_standalone(cluster: ClusterContext, version: str) -> bool:
    """Return whether the saltenv has an orchestration that only this project ships."""
    return cluster.files.has_sls(RENEWAL, format_saltenv(version))


def is_metalk8s(cluster: ClusterContext, version: str) -> bool:
    """Return whether the saltenv deploys nodes with states other than this project's."""
    can_deploy = cluster.files.has_sls(DEPLOY_NODE_SLS, format_saltenv(version))
    return can_deploy and not is_standalone(cluster, version)


def fill_in_versions(cluster: ClusterContext, nodes: Iterable[NodeObject]) -> list[NodeObject]:
    """Return the Nodes, with the cluster's version for those that a kubelet has registered."""
    read_version = cache(cluster.version)

    def fill_in(node_obj: NodeObject) -> NodeObject:
        if VERSION_LABEL in get_labels(node_obj) or (version := read_version()) is None:
            return node_obj
        labels = {**get_labels(node_obj), VERSION_LABEL: version.items[0]}
        return {**node_obj, "metadata": {**node_obj["metadata"], "labels": labels}}

    return [fill_in(node_obj) for node_obj in nodes]

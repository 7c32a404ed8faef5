"""Find the installer of each node. The nodes of one run may have different saltenvs."""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.deployment import Installer
from metalk8s_expand.deployments.resolver import resolve_deployment


def get_installer(cluster: ClusterContext, node: NodeSpec) -> Installer:
    return resolve_deployment(cluster, node.version).installer


def group_by_installer(
    cluster: ClusterContext, nodes: Iterable[NodeSpec]
) -> dict[Installer, list[NodeSpec]]:
    groups: dict[Installer, list[NodeSpec]] = {}
    for node in nodes:
        groups.setdefault(get_installer(cluster, node), []).append(node)
    return groups

"""Find the installer of each node. The nodes of one run may have different saltenvs."""

from __future__ import annotations

from collections.abc import Iterable

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.installer import Installer
from metalk8s_expand.deployments.metalk8s import installer as metalk8s
from metalk8s_expand.deployments.standalone import installer as standalone


def get_installer(cluster: ClusterContext, node: NodeSpec) -> Installer:
    return metalk8s.INSTALLER if cluster.uses_metalk8s(node.version) else standalone.INSTALLER


def group_by_installer(
    cluster: ClusterContext, nodes: Iterable[NodeSpec]
) -> dict[Installer, list[NodeSpec]]:
    groups: dict[Installer, list[NodeSpec]] = {}
    for node in nodes:
        groups.setdefault(get_installer(cluster, node), []).append(node)
    return groups

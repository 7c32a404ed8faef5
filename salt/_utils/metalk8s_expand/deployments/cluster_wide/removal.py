"""What a removal needs from the deployments.

None of this is selected by the node's saltenv. A node that is partly removed has none, and data
must be protected even if a saltenv is missing. Each add-on is detected in the cluster instead.
"""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.interface.departure import AddOnInventory, DepartingNode
from metalk8s_expand.deployments.metalk8s import references, registry, volumes
from metalk8s_expand.deployments.metalk8s.host_profile import HOST_FILES
from metalk8s_expand.deployments.metalk8s.references import plan_list_updates, update_node_lists
from metalk8s_expand.deployments.metalk8s.registry import leave_registry
from metalk8s_expand.platform.kubernetes.types import NodeObject

__all__ = [
    "HOST_FILES",
    "inspect_add_ons",
    "leave_registry",
    "plan_list_updates",
    "update_node_lists",
]


def inspect_add_ons(
    cluster: ClusterContext,
    nodes: Sequence[DepartingNode],
    remaining_nodes: Sequence[NodeObject],
    keeps_volumes: bool,
) -> dict[str, AddOnInventory]:
    """Find what the add-ons keep on each departing node."""
    volume_names = volumes.list_storage_volumes(cluster.kube)
    # Archives may outlast the role's label, so they are listed for any node.
    all_archives = registry.list_archives(cluster.kube)
    ingress_warnings = references.find_ingress_address_warnings(cluster, nodes)
    inventories = {}
    for node in nodes:
        archives = None if all_archives is None else all_archives.get(node.name, [])
        inventories[node.name] = AddOnInventory(
            volumes=volumes.describe_volumes(
                node.name, volume_names.get(node.name, ()), keeps_volumes
            ),
            archives=tuple(archives or ()),
            warnings=(
                *ingress_warnings.get(node.name, ()),
                *registry.find_warnings(node, archives, remaining_nodes),
            ),
        )
    return inventories

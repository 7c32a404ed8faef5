"""Find the work that MetalK8s leaves to the operator after new nodes have joined."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s.volumes import STORAGE_VOLUMES
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Command, Hint, Text, serialize_commands
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.runs.reports.schema import FollowUpData

log = logging.getLogger(__name__)

# These codes are part of the public interface.
BACKUP_CODE = "bootstrap-backup"
VOLUMES_CODE = "monitoring-volumes"

# Where the bootstrap node mounts the ISO of a MetalK8s version.
ISO_MOUNT_POINT = "/srv/scality/metalk8s-{version}"


def find_follow_up(
    cluster: ClusterContext, nodes_by_role: Mapping[str, Sequence[NodeSpec]]
) -> list[FollowUpData]:
    """Return what the operator should do for the masters and infra nodes that MetalK8s added."""
    tasks = []
    if masters := nodes_by_role.get(roles.MASTER):
        tasks.append(_build_backup_task(cluster, masters))
    if infra_nodes := nodes_by_role.get(roles.INFRA):
        equipped = _find_nodes_with_volumes(cluster.kube)
        if without_volumes := [node for node in infra_nodes if node.name not in equipped]:
            tasks.append(_build_volumes_task(cluster, without_volumes))
    return tasks


def _find_nodes_with_volumes(kube: Kube) -> set[str]:
    """Return the names of the nodes that have a Volume, such as one that is being added again."""
    try:
        volumes = kube.list_all(STORAGE_VOLUMES)
    except UnreachableError as error:
        # A new node rarely has any, so the hint is better given than withheld.
        log.debug("cannot list the Volumes: %s", error)
        return set()
    return {str((volume.get("spec") or {}).get("nodeName")) for volume in volumes}


def _build_backup_task(cluster: ClusterContext, masters: Sequence[NodeSpec]) -> FollowUpData:
    message = Hint(
        "a new master has no backup to restore the bootstrap node from until the next daily one;"
        " to create one and copy it to all masters, run on the bootstrap node: ",
        Command(f"{_locate_iso(cluster, masters[0])}/backup.sh"),
    )
    return _build_task(BACKUP_CODE, masters, message)


def _build_volumes_task(cluster: ClusterContext, nodes: Sequence[NodeSpec]) -> FollowUpData:
    examples = f"{_locate_iso(cluster, nodes[0])}/examples"
    message = (
        "Prometheus, Alertmanager and Loki can only run on an infra node that has Volumes for them;"
        " to create those, follow 'Provision Storage for Services' in the MetalK8s documentation;"
        f" the bootstrap node has the examples {examples}/prometheus-sparse.yaml and"
        f" {examples}/loki-sparse.yaml"
    )
    return _build_task(VOLUMES_CODE, nodes, message)


def _build_task(code: str, nodes: Sequence[NodeSpec], message: Text) -> FollowUpData:
    return {
        "code": code,
        "nodes": [node.name for node in nodes],
        "message": str(message),
        "commands": serialize_commands(message),
    }


def _locate_iso(cluster: ClusterContext, node: NodeSpec) -> str:
    """Return the mount point of the cluster's version, which MetalK8s's daily backup uses too."""
    version = cluster.version()
    return ISO_MOUNT_POINT.format(version=version.items[0] if version else node.version)

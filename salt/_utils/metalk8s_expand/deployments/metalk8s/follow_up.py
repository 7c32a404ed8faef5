"""Find the work that MetalK8s leaves to the operator after new nodes have joined."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.metalk8s import dependents
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs.reports.schema import FollowUpData, build_follow_up

log = logging.getLogger(__name__)

# These codes are part of the public interface.
BACKUP_CODE = "bootstrap-backup"
VOLUMES_CODE = "monitoring-volumes"

# Where the bootstrap node mounts the ISO of a MetalK8s version.
ISO_MOUNT_POINT = "/srv/scality/metalk8s-{version}"


def find_follow_up(
    cluster: ClusterContext, nodes_by_role: Mapping[str, Sequence[NodeSpec]]
) -> list[FollowUpData]:
    """Return what the operator should do for the nodes that have taken on these roles."""
    tasks = []
    if masters := nodes_by_role.get(roles.MASTER):
        tasks.append(_build_backup_task(cluster, masters))
    volumes = _load_volumes(cluster.kube)
    infra_nodes = nodes_by_role.get(roles.INFRA, ())
    if without_volumes := [node for node in infra_nodes if not _select(volumes, node)]:
        tasks.append(_build_volumes_task(cluster, without_volumes))
    new_nodes = _list_new_nodes(nodes_by_role)
    if new_nodes and volumes is None:
        tasks.append(_build_volume_check(new_nodes))
    for node in new_nodes:
        if names := _list_unprepared(cluster.kube, node, _select(volumes, node)):
            task = dependents.VOLUME_PREPARATION.render(
                node.name, names, format_saltenv(node.version)
            )
            tasks.append(build_follow_up(task.code, [node.name], task.message))
    return tasks


def _list_new_nodes(nodes_by_role: Mapping[str, Sequence[NodeSpec]]) -> list[NodeSpec]:
    """Return the nodes for which every role is new."""
    nodes = {node.name: node for group in nodes_by_role.values() for node in group}
    role_counts = Counter(node.name for group in nodes_by_role.values() for node in group)
    return [node for name, node in nodes.items() if role_counts[name] == len(node.roles)]


def _load_volumes(kube: Kube) -> dependents.Lookup | None:
    try:
        return dependents.VOLUMES.load(kube)
    except UnreachableError as error:
        log.warning("cannot list the Volumes: %s", error)
        return None


def _select(volumes: dependents.Lookup | None, node: NodeSpec) -> Sequence[str]:
    return volumes({"metadata": {"name": node.name}}) if volumes else []


def _list_unprepared(kube: Kube, node: NodeSpec, volumes: Sequence[str]) -> Sequence[str]:
    """Return the Volumes that the storage operator has prepared for an earlier Node of this name.

    It creates a PersistentVolume of the same name at that time, and never looks at the disk again.
    """
    if not volumes:
        return []
    try:
        registered = _get_creation_time(kube.node(node.name) or {})
        persistent = {name: kube.get(f"/api/v1/persistentvolumes/{name}") for name in volumes}
    except UnreachableError as error:
        log.warning("cannot read the PersistentVolumes of %s: %s", node.name, error)
        return volumes
    return [
        name for name, obj in persistent.items() if obj and _get_creation_time(obj) <= registered
    ]


def _get_creation_time(obj: Mapping[str, Any]) -> str:
    """Return a timestamp in UTC, which sorts by time."""
    return str(obj.get("metadata", {}).get("creationTimestamp", ""))


def _build_volume_check(nodes: Sequence[NodeSpec]) -> FollowUpData:
    message = Hint(
        "the Volumes could not be listed. If a new host has taken the name of a node that had any,"
        " apply the state metalk8s.volumes to it; to find out, run on the bootstrap node: ",
        Command(f"kubectl get {dependents.VOLUMES.resource}"),
    )
    return build_follow_up(dependents.UNKNOWN_CODE, [node.name for node in nodes], message)


def advise_backup(reason: str, version: str) -> Problem:
    command = Command(f"{ISO_MOUNT_POINT.format(version=version)}/backup.sh")
    advice = "to create a backup and copy it to all masters, run on the bootstrap node: "
    return Problem(BACKUP_CODE, Hint(f"{reason}; {advice}", command))


def _build_backup_task(cluster: ClusterContext, masters: Sequence[NodeSpec]) -> FollowUpData:
    task = advise_backup(
        "a new master has no backup to restore the bootstrap node from until the next daily one",
        _read_version(cluster, masters[0]),
    )
    return build_follow_up(task.code, [node.name for node in masters], task.message)


def _build_volumes_task(cluster: ClusterContext, nodes: Sequence[NodeSpec]) -> FollowUpData:
    examples = f"{ISO_MOUNT_POINT.format(version=_read_version(cluster, nodes[0]))}/examples"
    message = (
        "Prometheus, Alertmanager and Loki can only run on an infra node that has Volumes for them;"
        " to create those, follow 'Provision Storage for Services' in the MetalK8s documentation;"
        f" the bootstrap node has the examples {examples}/prometheus-sparse.yaml and"
        f" {examples}/loki-sparse.yaml"
    )
    return build_follow_up(VOLUMES_CODE, [node.name for node in nodes], message)


def _read_version(cluster: ClusterContext, node: NodeSpec) -> str:
    """Return the cluster's version, whose ISO MetalK8s's daily backup uses too."""
    version = cluster.version()
    return version.items[0] if version else node.version

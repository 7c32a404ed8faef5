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
    tasks = []
    if masters := nodes_by_role.get(roles.MASTER):
        task = advise_backup(
            "a new master has no backup to restore the bootstrap node from until the next daily"
            " one",
            _read_version(cluster, masters[0]),
        )
        tasks.append(build_follow_up(task.code, [node.name for node in masters], task.message))

    nodes = {node.name: node for group in nodes_by_role.values() for node in group}
    volumes = {}
    try:
        lookup = dependents.VOLUMES.load(cluster.kube)
        volumes = {name: lookup({"metadata": {"name": name}}) for name in nodes}
    except UnreachableError as error:
        log.warning("cannot list the Volumes: %s", error)

    if bare := [node for node in nodes_by_role.get(roles.INFRA, ()) if not volumes.get(node.name)]:
        examples = f"{ISO_MOUNT_POINT.format(version=_read_version(cluster, bare[0]))}/examples"
        message = Hint(
            "Prometheus, Alertmanager and Loki can only run on an infra node that has Volumes for"
            " them; to create those, follow 'Provision Storage for Services' in the MetalK8s"
            f" documentation; the bootstrap node has the examples {examples}/prometheus-sparse.yaml"
            f" and {examples}/loki-sparse.yaml"
        )
        tasks.append(build_follow_up(VOLUMES_CODE, [node.name for node in bare], message))

    # A node is new if all its roles are.
    role_counts = Counter(node.name for group in nodes_by_role.values() for node in group)
    new_names = [name for name, node in nodes.items() if role_counts[name] == len(node.roles)]
    if new_names and not volumes:
        message = Hint(
            "the Volumes could not be listed. If a new host has taken the name of a node that had"
            " any, apply the state metalk8s.volumes to it; to find out, run on the bootstrap"
            " node: ",
            Command(f"kubectl get {dependents.VOLUMES.resource}"),
        )
        tasks.append(build_follow_up(dependents.UNKNOWN_CODE, new_names, message))
    for name in new_names:
        if unprepared := _list_unprepared(cluster.kube, nodes[name], volumes.get(name, ())):
            saltenv = format_saltenv(nodes[name].version)
            task = dependents.VOLUME_PREPARATION.render(name, unprepared, saltenv)
            tasks.append(build_follow_up(task.code, [name], task.message))
    return tasks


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


def advise_backup(reason: str, version: str) -> Problem:
    command = Command(f"{ISO_MOUNT_POINT.format(version=version)}/backup.sh")
    advice = "to create a backup and copy it to all masters, run on the bootstrap node: "
    return Problem(BACKUP_CODE, Hint(f"{reason}; {advice}", command))


def _read_version(cluster: ClusterContext, node: NodeSpec) -> str:
    """Return the cluster's version, whose ISO MetalK8s's daily backup uses too."""
    version = cluster.version()
    return version.items[0] if version else node.version

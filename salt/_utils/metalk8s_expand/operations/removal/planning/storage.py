"""Find the volumes that only departing nodes can serve."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.nodes.drain_rules import Claim, list_claims, select_pods_to_evict
from metalk8s_expand.operations.removal.drain.api import get_bound_volumes, list_persistent_volumes
from metalk8s_expand.operations.removal.drain.volumes import (
    PersistentVolumeObject,
    PinnedVolume,
    find_pinned,
    infer_deleted_node,
    is_on_local_disk,
)
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.hints import Hint, join_hints
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.platform.problems import to_problem


def find_local_claims(
    kube: Kube,
    inventory: NodeInventory,
    pods: Iterable[PodObject],
    list_remaining_nodes: Callable[[], Sequence[NodeObject]],
) -> frozenset[Claim]:
    """Return the PersistentVolumeClaims of ``pods`` whose data cannot leave the node.

    Their volumes are local or hostPath volumes, or have a node affinity that matches no remaining
    Node. Pods that a drain does not evict are ignored.
    """
    claims: set[Claim] = set()
    for pod in select_pods_to_evict(pods):
        claims.update(list_claims(pod))
    volumes = get_bound_volumes(kube, claims)
    if not volumes:
        return frozenset()
    local_claims = {claim for claim, volume in volumes.items() if is_on_local_disk(volume)}
    pinned = _find_pinned(volumes.values(), inventory, list_remaining_nodes())
    return frozenset(local_claims | {volume.claim for volume in pinned})


def add_pinned_volumes(
    kube: Kube, inventories: Sequence[NodeInventory], remaining_nodes: Sequence[NodeObject]
) -> list[NodeInventory]:
    """Add to each inventory the node's bound PersistentVolumes that no remaining node can mount.

    This includes volumes that no Pod is using. If RBAC forbids listing PersistentVolumes, a warning
    is added instead.
    """
    try:
        volumes = list_persistent_volumes(kube)
    except UnreachableError as error:
        # The RBAC role of an earlier release lacks this permission, and removals must keep working.
        if error.cause != FORBIDDEN:
            raise
        reason = join_hints([error.message, error.hint])
        warning = to_problem(Hint("only volumes in use by its Pods were checked: ", reason))
        return [replace(each, warnings=(*each.warnings, warning)) for each in inventories]
    return [
        replace(inventory, pinned_volumes=tuple(_find_pinned(volumes, inventory, remaining_nodes)))
        for inventory in inventories
    ]


def _find_pinned(
    volumes: Collection[PersistentVolumeObject],
    inventory: NodeInventory,
    remaining_nodes: Sequence[NodeObject],
) -> list[PinnedVolume]:
    node = inventory.node or infer_deleted_node(inventory.name, volumes)
    return find_pinned(volumes, node, remaining_nodes)

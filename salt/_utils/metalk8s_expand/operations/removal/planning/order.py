"""Decide the order in which nodes leave, and the order of their steps."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import IntEnum, auto

from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.request import RemovalRequest
from metalk8s_expand.runs.steps import StepName


class Rank(IntEnum):
    """The groups of departing nodes, in the order in which they leave."""

    # Their drains need the API servers and controllers undisturbed.
    WORKER = auto()
    # No other member may leave while one is joining.
    JOINING_MEMBER = auto()
    # It raises the quorum without contributing to it.
    UNHEALTHY_MEMBER = auto()
    # Its API server may be using one of the members that leave.
    NO_MEMBER = auto()
    FOLLOWER = auto()
    LEADER = auto()


def order_nodes(
    inventories: Iterable[NodeInventory],
) -> Iterator[tuple[NodeInventory, frozenset[int]]]:
    """Yield the nodes in order, each with the IDs of the etcd members that leave before it."""
    member_ids: frozenset[int] = frozenset()
    for inventory in sorted(inventories, key=_rank_node):
        yield inventory, member_ids
        if inventory.member:
            member_ids |= {inventory.member.id}


def _rank_node(inventory: NodeInventory) -> Rank:
    member = inventory.member
    if member is None:
        return Rank.NO_MEMBER if inventory.is_control_plane else Rank.WORKER
    if member.learner or not member.name:
        return Rank.JOINING_MEMBER
    if not member.healthy:
        return Rank.UNHEALTHY_MEMBER
    return Rank.LEADER if inventory.is_leader else Rank.FOLLOWER


def list_opening_steps(request: RemovalRequest) -> tuple[StepName, ...]:
    """Return the steps that finish on all nodes before any other step starts.

    Several nodes are all cordoned first, so that no evicted Pod moves to one of them. The
    workloads of a dead node do not wait for the removal of the others.
    """
    if request.single:
        return (StepName.GUARD,)
    return (StepName.GUARD, StepName.DEQUEUE, StepName.CORDON, StepName.OUT_OF_SERVICE)

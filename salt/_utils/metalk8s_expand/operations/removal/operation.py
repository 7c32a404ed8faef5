"""The state that the steps of one removal share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from metalk8s_expand.cluster.etcd.client import Etcd
from metalk8s_expand.cluster.etcd.members import Member, find_by_node
from metalk8s_expand.deployments.interface.departure import DepartingNode
from metalk8s_expand.operations.removal.drain.blocked_pods import BlockedPod
from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.operations.removal.planning import discovery
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.platform.errors import QuorumError
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.reports.phases import PhaseLog


@dataclass
class Removal(Operation):
    """The state of one node's removal while it runs. Every step function receives it."""

    # What was known about the node at the start of the run.
    inventory: NodeInventory = field(kw_only=True)
    options: RemovalOptions = field(kw_only=True)
    plan: RemovalPlan = field(kw_only=True)
    # The Pods that made the drain fail.
    blocked_pods: list[BlockedPod] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.plan.name

    @property
    def departing_node(self) -> DepartingNode:
        return self.inventory.as_departing_node(self.options.force)

    @cached_property
    def phases(self) -> PhaseLog:
        return PhaseLog(self.run.clock.now)

    def connect_to_etcd(self) -> Etcd:
        """Return an etcd client for the remaining nodes. Raises QuorumError without an endpoint."""
        etcd = discovery.connect_to_remaining_members(self.run.cluster, self.name)
        if etcd is None:
            raise QuorumError(
                "no reachable etcd member is known", code="etcd-unreachable", node=self.name
            )
        return etcd

    def find_member(self, members: Sequence[Member]) -> Member | None:
        """Return the etcd member that belongs to the node being removed, or None."""
        return find_by_node(members, self.name, self.inventory.addresses)

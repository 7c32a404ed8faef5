"""The part of a removal's plan that concerns one node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypedDict

from metalk8s_expand.cluster.etcd.quorum import FaultTolerance
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod
from metalk8s_expand.cluster.workloads.loss_rules import Loss
from metalk8s_expand.operations.removal.planning.blockers import Blocker, build_loss_blockers
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.platform.messages import (
    Problem,
    serialize_commands,
    serialize_details,
    serialize_texts,
)
from metalk8s_expand.runs.steps import PlannedStep


class Guard(TypedDict):
    """Whether the cluster keeps working without the node, as it appears in JSON output."""

    # Whether etcd keeps its quorum, and an API server remains.
    agrees: bool
    problems: list[str]
    # etcd's tolerance "before" and "after" the removal. None if the node has no member.
    etcd: Mapping[str, FaultTolerance] | None
    # The other Ready Nodes that run an API server.
    api_servers: list[str]


@dataclass(frozen=True)
class NodeRemovalPlan:
    """The steps that remove a node, or the blockers of its removal."""

    inventory: NodeInventory
    # The steps in order. There are none if the removal is blocked or the node is already gone.
    steps: tuple[PlannedStep, ...] = ()
    blockers: tuple[Blocker, ...] = ()
    accepted_losses: tuple[Loss, ...] = ()
    # These block it, too.
    refused_losses: tuple[Loss, ...] = ()
    # Whether etcd and the API keep working without the node. None if the node is already gone.
    guard: Guard | None = None
    # The etcd members that leave before this node, and that ``guard`` therefore does not count.
    earlier_member_ids: frozenset[int] = frozenset()
    warnings: tuple[Problem, ...] = ()
    # The Pods that would hold up the drain. They are only looked up for a dry run or a confirmation
    # prompt.
    blocked_pods: tuple[BlockedPod, ...] = ()

    @property
    def name(self) -> str:
        return self.inventory.name

    @property
    def roles(self) -> tuple[str, ...]:
        return self.inventory.roles

    @property
    def shown_roles(self) -> tuple[str, ...]:
        """The roles to show in the plan. If the Node has role labels, declared ones are ignored."""
        presence = self.inventory.presence
        return presence.roles if presence.has_role_labels else self.roles

    @property
    def host_abandoned(self) -> bool:
        return self.inventory.host_abandoned

    def has_step(self, name: str) -> bool:
        return any(step.name == name for step in self.steps)

    def as_dict(self) -> dict[str, object]:
        return {
            "node": self.name,
            "roles": list(self.shown_roles),
            "given_up": self.host_abandoned,
            "steps": [step.as_dict() for step in self.steps],
            "guard": self.guard,
            **serialize_findings(
                [self], [*self.blockers, *build_loss_blockers(self.refused_losses)], self.warnings
            ),
        }


def serialize_findings(
    nodes: Sequence[NodeRemovalPlan], blockers: Sequence[Blocker], warnings: Sequence[Problem]
) -> dict[str, object]:
    return {
        "refused": [blocker.problem.text for blocker in blockers],
        "refusal_codes": [blocker.code.value for blocker in blockers],
        "commands": serialize_commands(*(blocker.message for blocker in blockers)),
        "warnings": serialize_texts(warnings),
        "warning_details": serialize_details(warnings),
        "accepted_losses": [loss.as_dict() for node in nodes for loss in node.accepted_losses],
        "blocked_pods": [pod.as_dict() for node in nodes for pod in node.blocked_pods],
        "unschedulable_pods": [pod for node in nodes for pod in node.inventory.unschedulable_pods],
    }

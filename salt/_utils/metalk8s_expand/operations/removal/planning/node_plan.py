"""The part of a removal's plan that concerns one node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod
from metalk8s_expand.cluster.workloads.losses import Loss
from metalk8s_expand.operations.removal.planning.blockers import Blocker, build_loss_blockers
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.schema import (
    FindingsData,
    GuardData,
    NodeRemovalPlanData,
)
from metalk8s_expand.platform.hints import serialize_commands
from metalk8s_expand.platform.problems import (
    Problem,
    serialize_details,
    serialize_texts,
    to_problem,
)
from metalk8s_expand.runs.steps import PlannedStep, StepName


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
    guard: GuardData | None = None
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

    @property
    def decisions(self) -> dict[str, object]:
        """What the operator decides on, for the digest of the plan."""
        return {
            "node": self.name,
            "roles": list(self.roles),
            "given_up": self.host_abandoned,
            "steps": _select_decisions({step.name: str(step.reason) for step in self.steps}),
        }

    def differences(self, before: Mapping[str, Any]) -> list[Problem]:
        """Describe how this plan differs from an earlier one, with one message per difference.

        ``before`` is the result of the earlier plan's ``as_dict``.
        """
        messages = []
        old_roles = ", ".join(before["roles"]) or "none"
        new_roles = ", ".join(self.shown_roles) or "none"
        if old_roles != new_roles:
            messages.append(f"roles: {old_roles}, and now {new_roles}")

        if before["given_up"] and not self.host_abandoned:
            messages.append("its host is not contacted, and now is contacted")
        elif self.host_abandoned and not before["given_up"]:
            messages.append("its host is contacted, and now is not contacted")

        old_reasons = {step["name"]: step["reason"] for step in before["steps"]}
        new_reasons = {step.name: str(step.reason) for step in self.steps}
        old_decisions = _select_decisions(old_reasons)
        new_decisions = _select_decisions(new_reasons)
        for name in StepName:
            if old_decisions.get(name) != new_decisions.get(name):
                old_reason = old_reasons.get(name, "not necessary")
                new_reason = new_reasons.get(name, "not necessary")
                messages.append(f"step {name}: {old_reason}, and now {new_reason}")
        return [to_problem(message) for message in messages]

    def describe_additions(self, begun: Mapping[str, Any]) -> list[Problem]:
        """Return the ``differences`` from a begun plan, unless this is only a remainder of it."""
        approved = _select_decisions({step["name"]: step["reason"] for step in begun["steps"]})
        steps = _select_decisions({step.name: str(step.reason) for step in self.steps})
        if approved:
            # Requests and Pods come and go, and these steps would be added as they are needed.
            approved |= dict.fromkeys((StepName.DEQUEUE, StepName.CORDON, StepName.DRAIN), "")
        is_remainder = (
            steps.items() <= approved.items()
            and (begun["given_up"] or not self.host_abandoned)
            and (
                not self.inventory.presence.has_role_labels
                or {*self.shown_roles} <= {*begun["roles"]}
            )
        )
        return [] if is_remainder else self.differences(begun)

    def as_dict(self) -> NodeRemovalPlanData:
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
) -> FindingsData:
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


def _select_decisions(reasons: Mapping[str, str]) -> dict[str, str]:
    """Reduce the reasons for a plan's steps, by step name, to what does not change by itself.

    etcd can elect another leader at any time, and most reasons describe a passing state, such as a
    number of Pods. Only the reason that names the etcd member to remove is kept.
    ``out_of_service`` only speeds up what deleting the Node does, and older plans lack it.
    """
    return {
        name: reason if name == StepName.MEMBER else ""
        for name, reason in reasons.items()
        if name not in (StepName.LEADERSHIP, StepName.OUT_OF_SERVICE)
    }

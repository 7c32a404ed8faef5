"""The plan of a replacement, and its JSON form."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, TypedDict

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, format_peer_url
from metalk8s_expand.cluster.etcd.quorum import FaultTolerance
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.workloads.loss_rules import Loss
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan
from metalk8s_expand.operations.expansion.planning.schema import PreviewData
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.replacement.losses import Losses
from metalk8s_expand.operations.replacement.request import ReplacementRequest
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.objects import get_uid
from metalk8s_expand.platform.messages import Command, Problem, serialize_details, serialize_texts
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.plans import BasePlan, Decision, SavedPlan
from metalk8s_expand.runs.steps import StepName

StageAction = Literal["start", "add", "remove"]

STAGE_ACTIONS: Mapping[Order, tuple[StageAction, ...]] = {
    Order.ADD_FIRST: ("start", "add", "remove"),
    Order.REMOVE_FIRST: ("start", "remove", "add"),
    Order.ADD_ONLY: ("start", "add"),
}


class OldNodeData(TypedDict):
    """What identifies the old node, apart from its name. Unknown values are None."""

    # The UID of its Node.
    uid: str | None
    # The ID of its etcd member, in hexadecimal.
    member: str | None
    address: str | None
    machine_id: str | None


class StageData(TypedDict):
    """The cluster at the start, or after one half of the replacement."""

    action: StageAction
    # The node that is added or removed.
    node: str | None
    etcd: FaultTolerance


@dataclass(frozen=True)
class ReplacementPlan(BasePlan):
    """The plans of both halves of a replacement, each made for the cluster that it will meet."""

    request: ReplacementRequest
    observed: Observation
    order: Order
    reason: str
    # Without an old node, this has at most the cleanup that an earlier run left.
    removal: RemovalPlan
    addition: ExpansionPreview
    losses: Losses
    # The error that stops the run from starting.
    rejection: ExpandError | None
    # Notes for the report about the jobs that were killed before planning.
    notes: tuple[Problem, ...] = ()
    kind: ClassVar[str] = "replacement"

    @property
    def expansion(self) -> PreviewData:
        return self.addition.data

    @property
    def has_work(self) -> bool:
        return self.removal.has_work or bool(
            self.expansion["waves"] or self.expansion["pending_work"]
        )

    @property
    def preview_command(self) -> Command:
        return self.request.preview_command

    @property
    def old_node(self) -> OldNodeData | None:
        if self.order is Order.ADD_ONLY:
            return None
        node = self.observed.node
        member = self.observed.member or self.removal.nodes[0].inventory.member
        return {
            "uid": get_uid(node) if node else None,
            "member": f"{member.id:x}" if member else None,
            "address": get_internal_ip(node or {}) or None,
            "machine_id": sanitize(self.observed.machine_id) or None,
        }

    @property
    def stages(self) -> list[StageData]:
        new = self.observed.new
        peer_url = format_peer_url(new.address)
        names = {"remove": self.request.old, "add": new.name}
        members = list(self.observed.members)
        stages: list[StageData] = []
        for action in STAGE_ACTIONS[self.order]:
            if action == "remove":
                members = [member for member in members if member != self.observed.member]
            elif action == "add" and new.is_etcd:
                members = [
                    member
                    for member in members
                    if peer_url not in member.peer_urls and member.name != new.name
                ]
                members.append(Member(0, new.name, healthy=True))
            tolerance = quorum.compute_tolerance(members)
            stages.append({"action": action, "node": names.get(action), "etcd": tolerance})
        return stages

    @property
    def warnings(self) -> list[Problem]:
        return self.losses.describe(self.request.new)

    @property
    def names(self) -> set[str]:
        return {self.request.old, self.request.new}

    @property
    def terms(self) -> object:
        return self.removal.terms

    @property
    def accepted_losses(self) -> list[Loss]:
        return [*self.removal.accepted_losses, *self.addition.plan.accepted_losses]

    @staticmethod
    def list_shown_losses(plan: SavedPlan) -> list[Mapping[str, Any]]:
        halves = (plan["removal"], plan["expansion"])
        return [loss for half in halves for loss in BasePlan.list_shown_losses(half)]

    @staticmethod
    def list_decisions(plan: SavedPlan) -> Iterator[Decision]:
        name, expansion = plan["node"], plan["expansion"]
        yield Decision(name, "its replacement", plan["new"])
        deploys = any(
            step["name"] == StepName.DEPLOY
            for node in (*expansion["control_plane"], *expansion["workers"])
            for step in node["steps"]
        )
        # The order means nothing once either half is done.
        is_half_done = plan["order"] == Order.ADD_ONLY or not deploys
        yield Decision(name, "the order", plan["order"], may_arise=is_half_done)
        for key, value in (plan["old"] or {}).items():
            if value is not None:
                yield Decision(name, f"the old {key}", value)
        for key, value in plan["lost_labels"].items():
            yield Decision(name, f"the loss of the label {key}", value)
        for taint in plan["lost_taints"]:
            yield Decision(name, f"the loss of the taint {taint}")
        yield from RemovalPlan.list_decisions(plan["removal"])
        yield from Plan.list_decisions(expansion)

    def serialize_begun(self) -> SavedPlan:
        return {**self.serialize(), "removal": self.removal.serialize_begun()}

    def summarize(self) -> dict[str, object]:
        """Return the part of the JSON form that is copied into the report of the run."""
        return {
            "node": self.request.old,
            "new": self.request.new,
            "order": self.order.value,
            "reason": self.reason,
            "old": self.old_node,
            "stages": self.stages,
            "lost_roles": list(self.losses.roles),
            "lost_labels": dict(self.losses.labels),
            "lost_taints": list(self.losses.taints),
        }

    def serialize(self) -> SavedPlan:
        # Only the blockers of the removal have arguments that override them.
        next_command = None if self.addition.error else self.removal.next_command
        return {
            **self.summarize(),
            "removal": self.removal.as_dict(),
            "expansion": self.expansion,
            "warnings": serialize_texts(self.warnings),
            "warning_details": serialize_details(self.warnings),
            "refusal": self.rejection.as_dict() if self.rejection else None,
            "next_command": next_command.text if next_command else None,
        }

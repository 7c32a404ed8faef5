"""The plan of a replacement, and its JSON form."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, TypedDict

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, format_peer_url
from metalk8s_expand.cluster.etcd.quorum import FaultTolerance
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview
from metalk8s_expand.operations.expansion.planning.schema import PreviewData
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.replacement.losses import Losses
from metalk8s_expand.operations.replacement.request import ReplacementRequest
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.errors import ErrorData, ExpandError
from metalk8s_expand.platform.hints import Command
from metalk8s_expand.platform.kubernetes.metadata import get_uid
from metalk8s_expand.platform.problems import (
    Problem,
    ProblemData,
    serialize_details,
    serialize_texts,
    to_problem,
)
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.plans import compute_digest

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


class ReplacementData(TypedDict):
    """The part of a plan that is copied into the report of its run."""

    # The names of the old and the new node.
    node: str
    new: str
    # A value of ``Order``, and why it was chosen.
    order: str
    reason: str
    old: OldNodeData | None
    stages: list[StageData]
    lost_roles: list[str]
    lost_labels: dict[str, str]
    lost_taints: list[str]
    digest: str


class ReplacementPlanData(ReplacementData):
    """The result of a dry run."""

    # The plans of the two halves, as ``remove_node`` and ``plan`` return them.
    removal: Mapping[str, Any]
    expansion: PreviewData
    warnings: list[str]
    warning_details: list[ProblemData]
    refusal: ErrorData | None
    # The command with the arguments that override the blockers of the removal.
    next_command: str | None


@dataclass(frozen=True)
class ReplacementPlan:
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
    def digest(self) -> str:
        halves = {"removal": self.removal.digest, "expansion": self.expansion["digest"]}
        return compute_digest({**self._list_decisions(), **halves})

    def differences(self, before: Mapping[str, Any], has_begun: bool = False) -> list[Problem]:
        """Describe how this plan differs from an earlier one, given in its JSON form."""
        changes = [
            to_problem(f"{key}: {before.get(key)}, and now {value}")
            for key, value in self._list_decisions().items()
            if before.get(key) != value
            and not (has_begun and self._follows_from(key, before[key], value))
        ]
        return changes or [
            *self.removal.differences(before["removal"], has_begun),
            *self.addition.plan.differences(before["expansion"], has_begun),
        ]

    def _follows_from(self, key: str, begun: Any, value: Any) -> bool:
        """Return whether the progress of a begun plan explains that a decision has changed."""
        if key == "order":
            return self.order is Order.ADD_ONLY or not self.addition.plan.deploying
        if isinstance(value, dict):
            return all(
                each is None or each == (begun or {}).get(name) for name, each in value.items()
            )
        return value is None or (isinstance(value, list) and set(value) <= set(begun))

    def _list_decisions(self) -> dict[str, object]:
        """Return what the operator approves besides the two halves, by its JSON key."""
        return {
            "node": self.request.old,
            "new": self.request.new,
            "order": self.order.value,
            "old": self.old_node,
            "lost_labels": dict(self.losses.labels),
            "lost_taints": list(self.losses.taints),
        }

    def summarize(self) -> ReplacementData:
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
            "digest": self.digest,
        }

    def as_dict(self) -> ReplacementPlanData:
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

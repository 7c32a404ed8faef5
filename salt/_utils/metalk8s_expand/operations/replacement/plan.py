"""The request and the plan of a replacement, and what its new node will lack."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal, TypedDict

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, format_peer_url
from metalk8s_expand.cluster.etcd.quorum import FaultTolerance
from metalk8s_expand.cluster.nodes import manifest, roles
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode, format_name
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.request import RemovalOptions
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    TaintData,
    get_labels,
    get_taints,
    get_uid,
)
from metalk8s_expand.platform.messages import (
    Command,
    Notice,
    build_command,
    serialize_details,
    serialize_texts,
)
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.options import collect_arguments
from metalk8s_expand.runs.plans import BasePlan, Decision, SavedPlan
from metalk8s_expand.runs.steps import StepName

# Such taints reflect the state of one machine, such as being unreachable.
CONDITION_TAINT_PREFIXES = ("node.kubernetes.io/", "node.scality.com/")

StageAction = Literal["start", "add", "remove"]

STAGE_ACTIONS: Mapping[Order, tuple[StageAction, ...]] = {
    Order.ADD_FIRST: ("start", "add", "remove"),
    Order.REMOVE_FIRST: ("start", "remove", "add"),
    Order.ADD_ONLY: ("start", "add"),
}


@dataclass(frozen=True)
class ReplacementOptions(RemovalOptions):
    """The options of ``replace_node``."""

    # See ``ExpandOptions``.
    probe: bool | None = None


@dataclass(frozen=True)
class ReplacementRequest:
    """The names of the old and the new node, which may be the same, and the options."""

    old: str
    new: str
    options: ReplacementOptions

    @property
    def keeps_name(self) -> bool:
        return self.old == self.new

    def build_command(self, **overrides: object) -> Command:
        """Return the command for this replacement. ``overrides`` add or replace arguments."""
        new = None if self.keeps_name else self.new
        arguments = collect_arguments(self.options, **overrides)
        return build_command("replace_node", self.old, new=new, **arguments)

    @property
    def preview_command(self) -> Command:
        return self.build_command(dry_run=True, confirm=False, wait_s=0)


@dataclass(frozen=True)
class Losses:
    """What the old Node has, and the new one will not."""

    roles: Sequence[str] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    # In the notation of kubectl: KEY=VALUE:EFFECT.
    taints: Sequence[str] = ()

    def describe(self, new_name: str) -> list[Notice]:
        """Return a warning about the roles and one about the labels."""
        labels = [f"{key}={value}" for key, value in self.labels.items()]
        kinds = (
            ("roles-not-kept", "roles", self.roles),
            ("labels-not-kept", "labels", labels),
        )
        return [
            Notice(
                code,
                f"the replacement does not get these {noun} of the old node: {', '.join(items)};"
                f" to keep them, declare them for {new_name}, unless an agent maintains them",
            )
            for code, noun, items in kinds
            if items
        ]

    def list_taints(self, old_name: str, new_name: str) -> tuple[Loss, ...]:
        """Without its taint, a dedicated node takes any Pod."""
        return tuple(
            Loss(
                LossCode.CLUSTER,
                old_name,
                f"taint:{format_name(re.split('[=:]', taint)[0])}",
                f"The new {new_name}",
                f"lacks the taint {taint}",
                "declare it, or the node takes any Pod",
            )
            for taint in self.taints
        )


def find_losses(observed: Observation, dropped: OwnedFields, new_node: NodeObject | None) -> Losses:
    """Compare the old Node with the new node's declaration, and with its Node if that exists.

    ``dropped`` are fields whose absence from the declaration is the operator's own edit.
    """
    old_node = observed.node or {}
    kept_labels = {
        **get_labels(new_node or {}),
        **manifest.build_desired_labels(observed.new),
    }
    ignored = {*roles.format_label_keys(roles.CORE), *dropped.labels}
    labels = {
        sanitize(key): sanitize(value)
        for key, value in sorted(get_labels(old_node).items())
        if key not in ignored
        and value != kept_labels.get(key)
        and not manifest.is_routine_label(key, value)
    }

    declared_taints = [taint.as_dict() for taint in observed.new.taints]
    kept_taints = set(map(_format_taint, [*declared_taints, *get_taints(new_node or {})]))
    taints = {_format_taint(taint) for taint in get_taints(old_node) if _is_custom(taint, dropped)}
    return Losses(observed.lost_roles, labels, sorted(taints - kept_taints))


def _is_custom(taint: TaintData, dropped: OwnedFields) -> bool:
    key, effect = taint["key"], taint["effect"]
    if roles.is_core_role_key(key) and effect == roles.NO_SCHEDULE:
        return False
    return not key.startswith(CONDITION_TAINT_PREFIXES) and (key, effect) not in dropped.taints


def _format_taint(taint: TaintData) -> str:
    value = f"={taint['value']}" if taint.get("value") else ""
    return sanitize(f"{taint['key']}{value}:{taint['effect']}")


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
    notes: tuple[Notice, ...] = ()
    kind: ClassVar[str] = "replacement"

    @property
    def has_work(self) -> bool:
        addition = self.addition.plan
        return self.removal.has_work or bool(addition.waves or addition.deferred_work)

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
    def warnings(self) -> list[Notice]:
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
            "expansion": self.addition.as_dict(),
            "warnings": serialize_texts(self.warnings),
            "warning_details": serialize_details(self.warnings),
            "refusal": self.rejection.as_dict() if self.rejection else None,
            "next_command": next_command.text if next_command else None,
        }

"""The request and the plan of a replacement."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import Member, format_peer_url
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.cluster.workloads.loss_rules import Loss
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.request import RemovalOptions
from metalk8s_expand.operations.replacement.rules import Observation, Order
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.objects import get_uid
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


@dataclass(frozen=True)
class ReplacementOptions(RemovalOptions):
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
class ReplacementPlan(BasePlan):
    """The plans of both halves of a replacement, each made for the cluster that it will meet."""

    request: ReplacementRequest
    observed: Observation
    order: Order
    reason: str
    # Without an old node, this has at most the cleanup that an earlier run left.
    removal: RemovalPlan
    addition: ExpansionPreview
    # What the old Node has, and the new one will not. A taint is written as KEY=VALUE:EFFECT.
    lost_labels: Mapping[str, str]
    lost_taints: Sequence[str]
    # The error that stops the run from starting.
    rejection: ExpandError | None = None
    kind: ClassVar[str] = "replacement"

    @property
    def has_work(self) -> bool:
        addition = self.addition.plan
        return self.removal.has_work or bool(addition.waves or addition.deferred_work)

    @property
    def old_node(self) -> dict[str, str | None]:
        """What identifies the old node, apart from its name. It is empty if none is left."""
        if self.order is Order.ADD_ONLY:
            return {}
        node = self.observed.node
        member = self.observed.member or self.removal.nodes[0].inventory.member
        return {
            "uid": get_uid(node) if node else None,
            "member": f"{member.id:x}" if member else None,
            "address": get_internal_ip(node or {}) or None,
            "machine_id": sanitize(self.observed.machine_id) or None,
        }

    @property
    def lost_roles(self) -> Sequence[str]:
        has_old_node = self.order is not Order.ADD_ONLY and self.observed.node
        return self.observed.lost_roles if has_old_node else ()

    @property
    def stages(self) -> list[dict[str, Any]]:
        """etcd's fault tolerance at the start, and after each half."""
        new, members = self.observed.new, list(self.observed.members)
        url = format_peer_url(new.address)
        names = {"remove": self.request.old, "add": new.name}
        stages = []
        for action in ("start", *self.order.actions):
            if action == "remove":
                members = [each for each in members if each != self.observed.member]
            elif action == "add" and new.is_etcd:
                members = [m for m in members if url not in m.peer_urls and m.name != new.name]
                members.append(Member(0, new.name, healthy=True))
            tolerance = quorum.compute_tolerance(members)
            stages.append({"action": action, "node": names.get(action), "etcd": tolerance})
        return stages

    @property
    def warnings(self) -> list[Notice]:
        labels = [f"{key}={value}" for key, value in self.lost_labels.items()]
        kinds = (
            ("roles-not-kept", "roles", self.lost_roles),
            ("labels-not-kept", "labels", labels),
        )
        advice = f"to keep them, declare them for {self.request.new}, unless an agent sets them"
        return [
            Notice(code, f"the replacement will lack these {noun}: {', '.join(items)}; {advice}")
            for code, noun, items in kinds
            if items
        ]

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
            "old": self.old_node or None,
            "stages": self.stages,
            "lost_roles": list(self.lost_roles),
            "lost_labels": dict(self.lost_labels),
            "lost_taints": list(self.lost_taints),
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

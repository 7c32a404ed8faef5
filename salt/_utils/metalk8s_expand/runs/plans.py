"""What all plans share: their decisions, their digest, and what an approval covers.

An operator approves a plan by passing its digest to the command. That covers the plan's decisions
and the losses that it showed, and nothing else. Each kind of plan lists them in ``list_decisions``:
see each operation's ``plan.py``, which is in ``planning`` for an expansion and a removal.
Messages are no decisions, because their wording varies. ``approvals`` stores the plans.
"""

from __future__ import annotations

import hashlib
import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, ClassVar

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.loss_rules import Loss, find_unapproved
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.messages import Hint, Notice, to_notice

SHORT_DIGEST_LENGTH = 12
# Kinds of work in the ``pending_work`` of both plans.
UPDATE_PROXIES = "update-api-proxy"
RESTART_PROXIES = "restart-api-proxy"
REJECTION_HINT = Hint("fix these problems and run the same command again")


# A plan in its JSON form. One that was stored has passed through ``upgrade_plan``.
SavedPlan = Mapping[str, Any]
# Receives the result of each check of a plan. A run raises the error, and a preview collects it.
Refuse = Callable[[ExpandError | None], None]
# The subjects of the decisions to work on a node at all.
ADDITION = "its addition or repair"
REMOVAL = "its removal"

# The keys that the plans of earlier releases lack, whatever their kind, and what that meant.
_PLAN_DEFAULTS = {
    "accepted_losses": [],
    "pending_work": {},
    "refusal_codes": [],
    "if_needed": False,
    "power_off": False,
}
_NODE_DEFAULTS: SavedPlan = {"uid": None, "boot_id": None, "adjustments": {}}


def upgrade_plan(saved: SavedPlan) -> SavedPlan:
    """Add the keys that an earlier release has not stored, so that no reader needs a default.

    A node's settings have none: a decision that ``is_optional`` is only compared if it is stored.
    """
    # The removal of a single node has that node's keys at the top.
    plan = {**_PLAN_DEFAULTS, **_NODE_DEFAULTS, **saved}
    for key in plan.keys() & {"control_plane", "workers", "nodes"}:
        plan[key] = [{**_NODE_DEFAULTS, **node} for node in saved[key]]
    for half in plan.keys() & {"removal", "expansion"}:
        plan[half] = upgrade_plan(saved[half])
    return plan


@dataclass(frozen=True, order=True)
class Decision:
    """One thing that the operator approves with a plan.

    Until the plan has begun, it must have the same decisions as the approved one. From then on its
    steps get done, so it may have fewer, but no others. The last four fields are the exceptions.
    """

    # Empty if it is not about one node.
    node: str
    subject: str
    value: str = ""
    # Whether it may be gone even before the plan has begun.
    may_lapse: bool = field(default=False, compare=False)
    # Whether the progress of a begun plan may bring it about.
    may_arise: bool = field(default=False, compare=False)
    # The same, but only if the begun plan has this subject for the node.
    arises_from: str = field(default="", compare=False)
    # Whether it only counts if both plans have its subject, which another release may lack.
    is_optional: bool = field(default=False, compare=False)


class BasePlan(ABC):
    # Names the stored plans, so that a command never loads another command's.
    kind: ClassVar[str]

    @property
    @abstractmethod
    def names(self) -> Collection[str]:
        """The nodes that the request covers, whether or not the plan changes them."""

    @property
    def terms(self) -> object:
        """The options that make the plan more disruptive but are no decisions, as JSON values."""
        return None

    @property
    @abstractmethod
    def accepted_losses(self) -> Sequence[Loss]: ...

    @abstractmethod
    def serialize(self) -> SavedPlan:
        """Return the JSON form, without the digest that is computed from it."""

    @staticmethod
    @abstractmethod
    def list_decisions(plan: SavedPlan) -> Iterable[Decision]:
        """Read the JSON form, so that the current plan and the approved one are read alike."""

    @staticmethod
    def list_shown_losses(plan: SavedPlan) -> Sequence[Mapping[str, Any]]:
        return list(plan["accepted_losses"])

    def serialize_begun(self) -> SavedPlan:
        """Return the JSON form, with any keys that only matter once the plan has begun."""
        return self.serialize()

    def as_dict(self) -> dict[str, Any]:
        content = self.serialize()
        return {**content, "digest": self._hash(content)}

    @property
    def digest(self) -> str:
        return self._hash(self.serialize())

    def _hash(self, content: SavedPlan) -> str:
        decisions = {(each.node, each.subject, each.value) for each in self.list_decisions(content)}
        losses = {(*loss.key, loss.count) for loss in self.accepted_losses if loss.needs_consent}
        return compute_digest({"decisions": sorted(decisions), "losses": sorted(losses)})

    def differences(self, before: SavedPlan, has_begun: bool = False) -> list[Notice]:
        """Describe what an approval of the plan ``before`` does not cover."""
        finished = before.get("finished", ())
        approved = {each for each in self.list_decisions(before) if each.node not in finished}
        current = set(
            self.list_decisions(self.serialize_begun() if has_begun else self.serialize())
        )
        added = _subtract(current, approved)
        dropped = {
            each for each in _subtract(approved, current) if not each.may_lapse and not has_begun
        }
        if has_begun:
            added = {
                each
                for each in added
                if not each.may_arise and Decision(each.node, each.arises_from) not in approved
            }
        losses = find_unapproved(self.accepted_losses, self.list_shown_losses(before), has_begun)
        return [*_describe_changes(added, dropped), *losses]


def _subtract(decisions: set[Decision], others: set[Decision]) -> set[Decision]:
    subjects = {(each.node, each.subject) for each in others}
    return {
        each
        for each in decisions - others
        if not each.is_optional or (each.node, each.subject) in subjects
    }


def _describe_changes(added: Iterable[Decision], dropped: Iterable[Decision]) -> Iterator[Notice]:
    changes: dict[str, dict[str, str]] = {}
    for each in sorted(added):
        changes.setdefault(each.node, {})[each.subject] = "was not in the plan"
    for each in sorted(dropped):
        verbs = changes.setdefault(each.node, {})
        verbs[each.subject] = "changed" if each.subject in verbs else "is no longer in the plan"
    general = changes.pop("", {})
    for node, verbs in changes.items():
        # The details of a node that has entered or left the plan would add nothing.
        subjects = [each for each in (ADDITION, REMOVAL) if each in verbs] or verbs
        message = "; ".join(f"{subject} {verbs[subject]}" for subject in subjects)
        yield Notice("node-plan-changed", message, node, f"node {node}: ")
    if not changes:
        yield from (to_notice(f"{subject} {verb}") for subject, verb in general.items())


def format_value(value: object) -> str:
    return json.dumps(value, sort_keys=True)


def compute_digest(content: Mapping[str, Any]) -> str:
    canonical_json = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(canonical_json.encode()).hexdigest()


def hash_request(settings: Settings, names: Collection[str], terms: object) -> str:
    """Return a hash of ``terms``, and of all that is declared about these nodes."""
    keys = [each.name for each in fields(NodeSpec) if each.compare]
    declarations: dict[str, object] = dict.fromkeys(names)
    for name in settings.nodes.keys() & names:
        node = asdict(settings.nodes[name])
        declarations[name] = [*map(node.get, keys), sorted(settings.get_skipped_checks(name))]
    return compute_digest({"nodes": declarations, "terms": terms})[:SHORT_DIGEST_LENGTH]


def build_rejection(
    error_class: type[ExpandError],
    node: str | None,
    problems: Sequence[Notice],
    hint: Hint | None = None,
) -> ExpandError:
    return error_class(
        "the plan is refused, so nothing was started",
        code="plan-rejected",
        node=node,
        problems=problems,
        hint=hint or REJECTION_HINT,
    )

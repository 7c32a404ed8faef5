"""What a command would lose, and whether the operator has consented to it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any, TypedDict

from metalk8s_expand.cluster.nodes.drain_rules import Owner
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.hints import Hint, Text, join_hints, load_hint, serialize_commands
from metalk8s_expand.platform.problems import Problem, to_problem

# Ends the name that gives up a workload's files, but still expects the workload to come back.
DATA_SUFFIX = ":data"
WILL_NOT_RETURN = "loses a Ready Pod"
# Whoever creates a Pod can write a comma or a glob into its owner's name, to widen the consent.
_UNSAFE_IN_NAME = re.compile(r"[^A-Za-z0-9._/-]")

# The node, the name, and what is lost.
LossKey = tuple[str, str, str]


class LossCode(StrEnum):
    """The values are those of a refusal in JSON output. A workload's row has its first one."""

    OPERATOR_VOLUME = "operator-volumes"
    LOCAL_VOLUME = "local-volumes"
    WORKLOAD = "workload-will-not-return"
    POD = "pods"
    CLUSTER = "cluster-needs-node"


class LossData(TypedDict):
    """A ``Loss``, as it appears in JSON output."""

    code: str
    node: str
    name: str
    subject: str
    what: str
    detail: str
    commands: list[str]


@dataclass(frozen=True)
class Loss:
    code: LossCode
    node: str
    # The narrowest value of ``accept_loss`` that covers it.
    name: str
    # Who loses something.
    subject: str
    # Completes the sentence. An approval remembers it, so any passing state belongs in ``detail``.
    what: str
    detail: Text = ""
    # The NAMESPACE/NAME of its workload, or else of its claim.
    scope: str = ""
    # The flags that together accept it.
    flags: frozenset[str] = frozenset()
    # False if it has already happened, or if the workload's owner allows it.
    needs_consent: bool = True
    # Set if the drain can avoid it by waiting. It then refuses no plan.
    wait: BlockedPod | None = None

    @property
    def key(self) -> LossKey:
        return self.node, self.name, self.what

    @property
    def ends_workload(self) -> bool:
        return self.code in (LossCode.OPERATOR_VOLUME, LossCode.LOCAL_VOLUME, LossCode.WORKLOAD)

    def as_dict(self) -> LossData:
        return {
            "code": str(self.code),
            "node": self.node,
            "name": self.name,
            "subject": self.subject,
            "what": self.what,
            "detail": str(self.detail),
            "commands": serialize_commands(self.detail),
        }


def format_name(text: str) -> str:
    return _UNSAFE_IN_NAME.sub("_", text)


def format_scope(workload: Owner) -> str:
    return format_name(f"{workload.namespace}/{workload.name}")


def build_loss(code: LossCode, node: str, workload: Owner, what: str, **fields: Any) -> Loss:
    scope = format_scope(workload)
    return replace(Loss(code, node, scope, str(workload), what, scope=scope), **fields)


@dataclass(frozen=True)
class Consent:
    """The losses that the arguments of one command accept."""

    # The value of ``accept_loss``.
    patterns: str | None = None
    # The names of the flags that are set.
    flags: frozenset[str] = frozenset()
    # The losses of the plan, if the operator has approved one. No other is accepted then.
    approved: frozenset[LossKey] | None = None

    def covers(self, loss: Loss) -> bool:
        if not loss.needs_consent:
            return True
        if self.approved is not None and loss.key not in self.approved:
            return False
        return self._names(loss)

    def select_accepted(self, losses: Iterable[Loss]) -> list[Loss]:
        return [loss for loss in losses if self.covers(loss)]

    def select_refused(self, losses: Iterable[Loss]) -> list[Loss]:
        return [loss for loss in losses if not loss.wait and not self.covers(loss)]

    def limit_to(self, planned: Iterable[Loss]) -> Consent:
        """Return the consent of a run with an approval, whose plan has these accepted losses."""
        return replace(self, approved=frozenset(loss.key for loss in planned))

    def widen(self, losses: Iterable[Loss]) -> str | None:
        """Return the narrowest value of ``accept_loss`` that also covers these losses."""
        missing = [loss for loss in losses if not self._names(loss)]
        scopes = {loss.scope for loss in missing if loss.name == loss.scope}
        names = [loss.scope if loss.scope in scopes else loss.name for loss in missing]
        return ",".join(dict.fromkeys(filter(None, [self.patterns, *names]))) or None

    def _names(self, loss: Loss) -> bool:
        if loss.flags and loss.flags <= self.flags:
            return True
        return any(_matches(loss, each) for each in (self.patterns or "").split(",") if each)


def _matches(loss: Loss, pattern: str) -> bool:
    """A glob for namespaces, such as ``*-dev``, must not match the workload ``prod/api-dev``."""
    if ":" in pattern:
        return fnmatchcase(loss.name, pattern)
    return fnmatchcase(loss.scope if "/" in pattern else loss.scope.partition("/")[0], pattern)


def describe_losses(losses: Iterable[Loss]) -> list[Problem]:
    """Return one row for each workload, or whatever else loses something."""
    groups: dict[str, list[Loss]] = {}
    for loss in losses:
        groups.setdefault(loss.subject, []).append(loss)
    rows = []
    for subject, group in groups.items():
        details = {loss.what: loss.detail for loss in group}
        plain = ", ".join(what for what in details if not details[what]).replace(", loses ", ", ")
        parts: list[Text] = [
            plain,
            *(Hint(what, ": ", detail) for what, detail in details.items() if detail),
        ]
        first = min(group, key=lambda loss: list(LossCode).index(loss.code))
        nodes = {loss.node for loss in group}
        node = nodes.pop() if len(nodes) == 1 else None
        rows.append(Problem(first.code, Hint(f"{subject} ", join_hints(parts)), node))
    return rows


def find_unapproved(losses: Iterable[Loss], approved: Iterable[Mapping[str, Any]]) -> list[Problem]:
    """Describe the losses that need consent, and that a stored plan does not list."""
    keys = {(each["node"], each["name"], each["what"]) for each in approved}
    new = [loss for loss in losses if loss.needs_consent and loss.key not in keys]
    return [to_problem(Hint("a loss that it did not show: ", row)) for row in describe_losses(new)]


def load_loss(data: LossData) -> Loss:
    detail = load_hint(data["detail"], data["commands"])
    return Loss(
        LossCode(data["code"]), data["node"], data["name"], data["subject"], data["what"], detail
    )

"""The plan of a node's removal, and its JSON format."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

from metalk8s_expand.operations.removal.drain.blocked_pods import BlockedPod, BlockedPodData
from metalk8s_expand.operations.removal.drain.placement import UnschedulablePod
from metalk8s_expand.operations.removal.options import RemovalOptions
from metalk8s_expand.operations.removal.planning.blockers import Blocker, BlockerCode
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.hints import (
    Command,
    Hint,
    serialize_commands,
)
from metalk8s_expand.platform.problems import (
    Problem,
    ProblemData,
    serialize_details,
    serialize_texts,
    to_problem,
)
from metalk8s_expand.runs.plans import build_rejection, compute_digest
from metalk8s_expand.runs.steps import PlannedStep, PlannedStepData, StepName


class ToleranceChangeData(TypedDict):
    """How many member failures etcd can survive, before and after the node's member is removed.

    Each value is a result of ``etcd.quorum.compute_tolerance``.
    """

    before: Mapping[str, object]
    after: Mapping[str, object]


class GuardData(TypedDict):
    """The result of checking that the cluster keeps working without the node."""

    # Whether the check passed: etcd keeps its quorum, and an API server remains.
    agrees: bool
    problems: list[str]
    # None if the node has no etcd member.
    etcd: ToleranceChangeData | None
    # The other Ready Nodes that run an API server.
    api_servers: list[str]


class RemovalPlanData(TypedDict):
    """A ``RemovalPlan``, as it appears in JSON output and in reports."""

    node: str
    roles: list[str]
    # Whether the operator has stated that the host is permanently off, so that it is not reset.
    given_up: bool
    steps: list[PlannedStepData]
    # The message of each blocker.
    refused: list[str]
    guard: GuardData | None
    digest: str
    # The code of each blocker, in the order of ``refused``.
    refusal_codes: list[str]
    # The commands that ``refused`` suggests.
    commands: list[str]
    next_command: str | None
    warnings: list[str]
    warning_details: list[ProblemData]
    blocked_pods: list[BlockedPodData]
    pending_work: dict[str, list[str]]
    unschedulable_pods: list[UnschedulablePod]


@dataclass(frozen=True)
class RemovalPlan:
    """The steps that remove a node, or the blockers of its removal."""

    # The name of the node.
    name: str
    roles: tuple[str, ...] = ()
    # The steps in order. There are none if the removal is blocked or the node is already gone.
    steps: tuple[PlannedStep, ...] = ()
    blockers: tuple[Blocker, ...] = ()
    # Whether the operator has stated, with ``force``, that the host is permanently off. The run
    # then neither drains the node nor resets its host.
    host_abandoned: bool = False
    # Whether etcd and the API keep working without the node. None if the node is already gone.
    guard: GuardData | None = None
    options: RemovalOptions = field(default_factory=RemovalOptions)
    warnings: tuple[Problem, ...] = ()
    # The Pods that would hold up the drain. They are only looked up for a dry run or a confirmation
    # prompt.
    blocked_pods: tuple[BlockedPod, ...] = ()
    # The changes to the rest of the cluster after the steps: the affected names, by kind of work.
    pending_work: Mapping[str, list[str]] = field(default_factory=dict)
    # The Pods whose replacements no other node can take.
    unschedulable_pods: tuple[UnschedulablePod, ...] = ()

    def has_step(self, name: str) -> bool:
        return any(step.name == name for step in self.steps)

    @property
    def is_empty(self) -> bool:
        """Whether the node is already gone, so that there is nothing to do or to reject."""
        return not self.steps and not self.blockers

    def build_command(self, **overrides: bool) -> Command:
        """Return this plan's ``remove_node`` command line, with the given flags set or cleared."""
        return self.options.build_command(self.name, **overrides)

    @property
    def preview_command(self) -> Command:
        """The ``remove_node`` command line, with ``dry_run=True``, that displays this plan."""
        return self.build_command(dry_run=True, confirm=False)

    @property
    def next_command(self) -> Command | None:
        """The ``remove_node`` command line with the extra arguments that this removal requires.

        If the removal is rejected, arguments such as ``delete_emptydir_data=True`` may override the
        reasons. None if the removal is not rejected, or if one of the reasons cannot be overridden.
        """
        if not self.blockers:
            return None
        overrides: dict[str, bool] = {}
        for blocker in self.blockers:
            if not blocker.overridden_by:
                return None
            overrides.update(blocker.overridden_by)
        return self.build_command(**overrides)

    @property
    def rejection(self) -> ExpandError | None:
        """The error that lists every blocker, or None if there is none.

        The most serious blocker determines the class of the error.
        """
        if not self.blockers:
            return None
        severity_order = list(BlockerCode)
        most_serious = min(self.blockers, key=lambda blocker: severity_order.index(blocker.code))
        problems = [blocker.problem for blocker in self.blockers]
        error = build_rejection(self.preview_command, most_serious.error_class, self.name, problems)
        if self.next_command:
            if all(blocker.code == BlockerCode.HOST_IS_ON for blocker in self.blockers):
                error.hint = Hint("remove the node without force: ", self.next_command)
            else:
                error.hint = Hint(
                    "fix these problems, or accept the consequences: ", self.next_command
                )
        return error

    def differences(self, before: Mapping[str, Any]) -> list[Problem]:
        """Describe how this plan differs from an earlier one, with one message per difference.

        ``before`` is the result of the earlier plan's ``as_dict``.
        """
        messages = []
        old_roles = ", ".join(before["roles"]) or "none"
        new_roles = ", ".join(self.roles) or "none"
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
        approved = before.get("pending_work", self.pending_work)
        messages += [f"{kind} is now needed" for kind in self.pending_work if kind not in approved]
        return [to_problem(message) for message in messages]

    @property
    def digest(self) -> str:
        """A hash of what the operator decides on, to detect a change since the plan was shown."""
        content = {
            "node": self.name,
            "roles": list(self.roles),
            "given_up": self.host_abandoned,
            "steps": _select_decisions({step.name: str(step.reason) for step in self.steps}),
            "refused": sorted({blocker.code.value for blocker in self.blockers}),
        }
        if self.pending_work and not self.steps:
            # Otherwise, this work follows from the node's roles.
            content["pending_work"] = sorted(self.pending_work)
        return compute_digest(content)

    def as_dict(self) -> RemovalPlanData:
        return {
            "node": self.name,
            "roles": list(self.roles),
            "given_up": self.host_abandoned,
            "steps": [{"name": step.name, "reason": str(step.reason)} for step in self.steps],
            "refused": [blocker.problem.text for blocker in self.blockers],
            "guard": self.guard,
            "digest": self.digest,
            "refusal_codes": [blocker.code.value for blocker in self.blockers],
            "commands": serialize_commands(*(blocker.message for blocker in self.blockers)),
            "next_command": str(self.next_command) if self.next_command else None,
            "warnings": serialize_texts(self.warnings),
            "warning_details": serialize_details(self.warnings),
            "blocked_pods": [pod.as_dict() for pod in self.blocked_pods],
            "pending_work": dict(self.pending_work),
            "unschedulable_pods": list(self.unschedulable_pods),
        }


def _select_decisions(reasons: Mapping[str, str]) -> dict[str, str]:
    """Reduce the reasons for a plan's steps, by step name, to what does not change by itself.

    etcd can elect another leader at any time, and most reasons describe a passing state, such as a
    number of Pods. Only the reason that names the etcd member to remove is kept.
    """
    return {
        name: reason if name == StepName.MEMBER else ""
        for name, reason in reasons.items()
        if name != StepName.LEADERSHIP
    }

"""The plan of a node's removal: its steps and their reasons, built from the inventory alone."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from metalk8s_expand.errors import ExpandError
from metalk8s_expand.hints import format_command
from metalk8s_expand.removal.blockers import Blocker, BlockerCode
from metalk8s_expand.removal.drain.blocked_pods import BlockedPod
from metalk8s_expand.removal.drain.rules import AllowedLosses
from metalk8s_expand.runs.plans import build_rejection, compute_digest
from metalk8s_expand.runs.steps import PlannedStep, StepName


@dataclass(frozen=True)
class RemovalOptions:
    """The operator's options. ``force`` confirms that the host is permanently off."""

    force: bool = False
    allowed: AllowedLosses = field(default_factory=AllowedLosses)
    drain_timeout_s: float = 600.0

    def arguments(self) -> dict[str, object]:
        """Return the arguments of ``remove_node`` that are not its defaults."""
        flags = {"force": self.force, **vars(self.allowed)}
        given: dict[str, object] = {name: True for name, value in flags.items() if value}
        if self.drain_timeout_s != RemovalOptions.drain_timeout_s:
            given["drain_timeout_s"] = self.drain_timeout_s
        return given

    def command(self, node: str, **changes: object) -> str:
        """Return the command line that removes a node. A change to False or 0 omits an argument."""
        arguments = {**self.arguments(), **changes}
        given = {name: value for name, value in arguments.items() if value}
        return format_command("remove_node", node, **given)


@dataclass(frozen=True)
class RemovalPlan:
    """The steps of a node's removal in order.

    The plan has no steps if the removal is refused or the node is already gone. ``given_up`` means
    that the run does not contact the host, because it is permanently off. ``guard`` is None if the
    node is already gone.
    """

    name: str
    roles: tuple[str, ...] = ()
    steps: tuple[PlannedStep, ...] = ()
    refused: tuple[Blocker, ...] = ()
    given_up: bool = False
    guard: Mapping[str, Any] | None = None
    options: RemovalOptions = field(default_factory=RemovalOptions)
    warnings: tuple[str, ...] = ()
    # Only a preview asks the API server which evictions it would reject.
    blocked_pods: tuple[BlockedPod, ...] = ()

    def has(self, step: str) -> bool:
        return any(planned.name == step for planned in self.steps)

    @property
    def empty(self) -> bool:
        return not self.steps and not self.refused

    def command(self, **changes: bool) -> str:
        """Return the command line of this removal, with some flags set or cleared."""
        return self.options.command(self.name, **changes)

    @property
    def shown_by(self) -> str:
        return self.command(dry_run=True)

    @property
    def next_command(self) -> str | None:
        """The command that lifts all blockers; None without any, or if one needs a repair."""
        if not self.refused or not all(blocker.lifted_by for blocker in self.refused):
            return None
        changes: dict[str, bool] = {}
        for blocker in self.refused:
            changes.update(blocker.lifted_by)
        return self.command(**changes)

    @property
    def refusal(self) -> ExpandError | None:
        """The error with all blockers; the most serious one selects its class."""
        if not self.refused:
            return None
        most_serious = min(self.refused, key=lambda blocker: list(BlockerCode).index(blocker.code))
        problems = [blocker.text for blocker in self.refused]
        error = build_rejection(self.shown_by, most_serious.error, self.name, problems)
        if self.next_command:
            error.hint = f"fix these problems, or accept the consequences: {self.next_command}"
        return error

    def differences(self, before: Mapping[str, Any]) -> list[str]:
        """Return what has changed since a plan of the removal was made, one sentence each."""
        sentences = []
        was, now = [", ".join(plan["roles"]) or "none" for plan in (before, self._content())]
        if was != now:
            sentences.append(f"roles: {was}, and now {now}")
        if before["given_up"] != self.given_up:
            states = ("is not contacted", "is contacted")
            was, now = states if before["given_up"] else reversed(states)
            sentences.append(f"its host {was}, and now {now}")
        old = {step["name"]: step["reason"] for step in before["steps"]}
        new = {step.name: step.reason for step in self.steps}
        for name in StepName:
            was, now = (steps.get(name, "not necessary") for steps in (old, new))
            only_counts = name == StepName.RETIRE and name in old and name in new
            if was != now and not only_counts:
                sentences.append(f"step {name}: {was}, and now {now}")
        return sentences

    @property
    def digest(self) -> str:
        """The digest that identifies this plan.

        It omits the counts of what is on the host: containers come and go by themselves.
        """
        content = self._content()
        for step in content["steps"]:
            if step["name"] == StepName.RETIRE:
                del step["reason"]
        return compute_digest(content)

    def as_dict(self) -> dict[str, Any]:
        return {
            **self._content(),
            "guard": self.guard,
            "digest": self.digest,
            "refusal_codes": [blocker.code.value for blocker in self.refused],
            "next_command": self.next_command,
            "warnings": list(self.warnings),
            "blocked_pods": [pod.as_dict() for pod in self.blocked_pods],
        }

    def _content(self) -> dict[str, Any]:
        return {
            "node": self.name,
            "roles": list(self.roles),
            "given_up": self.given_up,
            "steps": [step.as_dict() for step in self.steps],
            "refused": [refusal.text for refusal in self.refused],
        }

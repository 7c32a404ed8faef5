"""The plan of a node's removal: its steps and their reasons, built from the inventory alone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.node.drain_blockers import BlockedPod
from metalk8s_expand.domain.node.drain_rules import Allowed
from metalk8s_expand.domain.node.inventory import NodeInventory
from metalk8s_expand.domain.node.spec import first_names
from metalk8s_expand.domain.removal_blockers import (
    Blocker,
    Code,
    describe_orphaned_volumes,
    find_blockers,
    guard_blockers,
)
from metalk8s_expand.domain.removal_registry import registry_warnings
from metalk8s_expand.domain.steps import (
    REMOVAL,
    RETIRE,
    PlannedStep,
    digest_of,
    planned_steps,
    refusal_of,
)
from metalk8s_expand.errors import ExpandError, command_line, foreign


@dataclass(frozen=True)
class RemovalOptions:
    """The operator's options. ``force`` confirms that the host is permanently off."""

    force: bool = False
    allowed: Allowed = field(default_factory=Allowed)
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
        return command_line("remove_node", node, **given)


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
        most_serious = min(self.refused, key=lambda blocker: list(Code).index(blocker.code))
        problems = [blocker.text for blocker in self.refused]
        error = refusal_of(self, most_serious.error, self.name, problems)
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
        for name in (step.name for step in REMOVAL):
            was, now = (steps.get(name, "not necessary") for steps in (old, new))
            only_counts = name == RETIRE and name in old and name in new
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
            if step["name"] == RETIRE:
                del step["reason"]
        return digest_of(content)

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


def build_removal_plan(inventory: NodeInventory, options: RemovalOptions) -> RemovalPlan:
    refused = tuple(find_blockers(inventory, options.force, options.allowed))
    found = replace(inventory, given_up=options.force and not inventory.is_blank)
    return RemovalPlan(
        inventory.name,
        inventory.roles,
        () if refused else planned_steps(REMOVAL, found),
        refused,
        found.given_up,
        _guard(inventory) if inventory.exists else None,
        options,
        () if refused else tuple(_warnings(found)),
    )


def _guard(inventory: NodeInventory) -> dict[str, Any]:
    """Return whether the cluster works without the node, and what etcd tolerates before and after.

    ``etcd`` is None if the node has no member. ``api_servers`` are the other Nodes whose API server
    is Ready.
    """
    problems = [blocker.text for blocker in guard_blockers(inventory)]
    etcd = None
    if member := inventory.member:
        staying = [other for other in inventory.members if other.id != member.id]
        etcd = {"before": quorum.tolerance(inventory.members), "after": quorum.tolerance(staying)}
    return {
        "agrees": not problems,
        "problems": problems,
        "etcd": etcd,
        "api_servers": list(inventory.masters),
    }


def _warnings(inventory: NodeInventory) -> Iterator[str]:
    """Yield what the removal leaves behind, or may have to wait for."""
    name = inventory.name
    yield from inventory.warnings
    yield from registry_warnings(inventory)
    if not inventory.exists:
        if inventory.mistaken:
            yield (
                f"the host of {name} was not wiped, because {inventory.mistaken}. To wipe a host,"
                " declare it under the name that it has"
            )
        elif inventory.contact and inventory.host.said is None:
            reason = f"{inventory.host.silence}; {inventory.host.hint}"
            yield f"the host of {name} could not be checked, and may not be wiped: {reason}"
        return
    if inventory.finalizers:
        finalizers = foreign(", ".join(inventory.finalizers))
        yield f"the deletion of Node {name} waits for its finalizers: {finalizers}"
    if inventory.pinned_volumes:
        claims = first_names(["/".join(item.claim) for item in inventory.pinned_volumes])
        yield (
            f"these claims stay bound to volumes that only {name} can serve: {claims}. Their Pods"
            " stay Pending until you add the node again or delete the claims"
        )
    if inventory.volumes:
        volumes = first_names(inventory.volumes)
        yield (
            f"the Volumes {volumes} keep referring to {name}."
            f" {describe_orphaned_volumes(inventory.volumes)}"
        )

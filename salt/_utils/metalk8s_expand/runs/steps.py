"""The steps that expansions and removals consist of.

``expansion/step_table.py`` and ``removal/step_table.py`` list the steps of each operation.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.enums import StrEnum


class StepName(StrEnum):
    """The name of a step in plans, reports, events and the journal."""

    # Expansion
    CHECK_SSH = "check_ssh"
    PREFLIGHT = "preflight"
    REGISTER = "register"
    RECONNECT = "reconnect"
    PREPARE = "prepare"
    HEALTH = "health"
    DEPLOY = "deploy"
    VERIFY = "verify"
    UNCORDON = "uncordon"
    # Removal
    GUARD = "guard"
    LEAVE_REGISTRY = "leave_registry"
    CORDON = "cordon"
    DRAIN = "drain"
    LEADERSHIP = "leadership"
    API_SERVER = "api_server"
    MEMBER = "member"
    RETIRE = "retire"
    KEY = "key"
    NODE = "node"


# One SSH call serves both steps, so reports list them as one.
HOST_CHECKS = f"{StepName.CHECK_SSH}, {StepName.PREFLIGHT}"

# A step returns a detail for the report, or None. A step that waits can instead be a generator,
# which yields so that other nodes make progress.
StepOutcome = Generator[object, None, str | None] | str | None


@dataclass(frozen=True)
class Step:
    """One step of an expansion or a removal."""

    name: StepName
    # What is true once the step has succeeded, for the reference manual.
    purpose: str
    # Does the work. It is None for the checks that run on all hosts at once, before any change.
    run: Callable[..., StepOutcome] | None
    # Returns why the observed node needs the step, or None if it does not.
    reason: Callable[[Any], str | None] | None = None
    # If set, the step is also needed, for this reason, whenever another step changes the node.
    reason_if_changed: str | None = None
    # For a step that is not in the plan: returns whether it has become necessary since planning.
    # It takes the same arguments as ``run``, and is called when the step's turn comes.
    is_needed_now: Callable[..., bool] | None = None
    # Whether the step changes the node or its host.
    changes: bool = True
    # Whether the node needs a new deployment to work again once this step has started. The journal
    # records that, and ``run`` must call ``ensure_safe_to_continue`` right before its change.
    destructive: bool = False
    # Whether a control-plane node may run the step before its turn to join.
    early: bool = False


@dataclass(frozen=True)
class PlannedStep:
    """A step that a node needs, and why."""

    step: Step
    reason: str

    @property
    def name(self) -> str:
        return self.step.name.value

    def as_dict(self) -> dict[str, str]:
        return {"name": self.name, "reason": self.reason}


def select_steps(steps: Sequence[Step], node: object) -> tuple[PlannedStep, ...]:
    """Return the steps that the observed node needs, in order."""
    reasons = {step.name: step.reason(node) for step in steps if step.reason}
    changes_node = any(step.changes and reasons.get(step.name) for step in steps)

    planned = []
    for step in steps:
        reason = reasons.get(step.name)
        if changes_node and step.reason_if_changed:
            reason = step.reason_if_changed
        if reason:
            planned.append(PlannedStep(step, reason))
    return tuple(planned)

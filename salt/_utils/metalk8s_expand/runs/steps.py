"""Define a step: one unit of the work on a node, such as ``drain``.

Each operation lists its own in its ``steps.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.messages import Text


class StepName(StrEnum):
    """The names of the steps, as shown in plans, reports and events."""

    # Adding a node
    CHECK_SSH = "check_ssh"
    PREFLIGHT = "preflight"
    PREPARE = "prepare"
    REVERT_ROLES = "revert_roles"
    REGISTER = "register"
    RECONNECT = "reconnect"
    HEALTH = "health"
    DEPLOY = "deploy"
    VERIFY = "verify"
    UNCORDON = "uncordon"
    # Removing a node
    GUARD = "guard"
    DEQUEUE = "dequeue"
    LEAVE_REGISTRY = "leave_registry"
    CORDON = "cordon"
    DRAIN = "drain"
    OUT_OF_SERVICE = "out_of_service"
    LEADERSHIP = "leadership"
    API_SERVER = "api_server"
    MEMBER = "member"
    # Reports, events and plans store this name.
    RESET = "retire"
    KEY = "key"
    NODE = "node"
    # Rebooting a node, besides some of the above
    BASELINE = "baseline"
    PATCH = "patch"
    REBOOT = "reboot"
    RECOVER = "recover"


# One SSH call performs both ``check_ssh`` and ``preflight``, so reports list them as one step.
HOST_CHECKS = f"{StepName.CHECK_SSH}, {StepName.PREFLIGHT}"

# A step returns a detail for the report, or None. A step that waits is a ``clock.Task``, which
# is spelled out here because pure rules import this module.
StepOutcome = Generator[float, None, Text | None] | Text | None


@dataclass(frozen=True)
class Step:
    """One step of adding or removing a node: the function that does it, and when it is needed."""

    name: StepName
    # What is true once the step has succeeded, for the reference manual.
    purpose: str
    # Does the work. It is None for the checks that run on all hosts at once, before any change.
    run: Callable[..., StepOutcome] | None
    # Given a node's current state, returns why the node needs the step, or None if it does not.
    reason: Callable[[Any], Text | None] | None = None
    # For a step that is not in the plan: returns whether it has become necessary since planning.
    # It takes the same arguments as ``run``, and is called when the step's turn comes. Only
    # removals use it.
    is_needed_now: Callable[..., Generator[float, None, bool] | bool] | None = None
    # Whether the step changes the node or its host.
    changes: bool = True
    # What a printed plan says that the step does, if its reason does not. May contain "{reason}".
    action: str = ""


@dataclass(frozen=True)
class PlannedStep:
    """A step that a node needs, and why."""

    step: Step
    reason: Text

    @property
    def name(self) -> str:
        return self.step.name.value

    def as_dict(self) -> dict[str, str]:
        return {"name": self.name, "reason": str(self.reason)}


def select_steps(steps: Sequence[Step], node: object) -> tuple[PlannedStep, ...]:
    """Return the steps that have a reason to run, given the node's current state."""
    return tuple(
        PlannedStep(step, reason) for step in steps if step.reason and (reason := step.reason(node))
    )


def is_changed_by(steps: Sequence[Step], node: object) -> bool:
    """Return whether any step changes the node, which is the reason for the steps that check it."""
    return any(step.changes and step.reason and step.reason(node) for step in steps)

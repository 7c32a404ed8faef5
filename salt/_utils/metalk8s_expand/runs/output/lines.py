"""The progress lines of a run, which the journal also stores.

Only a step that takes a while announces its start, and only one that the operator would want to
know about announces its end. The debug log and the report list every step.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from metalk8s_expand.platform.console.formatting import format_duration
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.errors import ExpandError, StoppedError
from metalk8s_expand.platform.messages import Text, join_hints
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.steps import StepName

# Takes the place of the node name in a line about the cluster as a whole.
CLUSTER = "cluster"


@dataclass(frozen=True)
class NodeUpdate:
    """The node and message of a progress line, which the live terminal display shows separately."""

    node: str
    # The text to show next to the node's current step. Empty when a step starts or ends.
    detail: str = ""


@dataclass(frozen=True)
class LogLine:
    # The line as it is printed when there is no live display. Empty if only that display shows it.
    text: str
    # None if the line is not about a single node.
    update: NodeUpdate | None = None


def format_timer(seconds: float) -> str:
    """Format a duration as minutes and seconds, such as ``01:05``."""
    minutes, whole_seconds = divmod(max(0, round(seconds)), 60)
    return f"{minutes:02d}:{whole_seconds:02d}"


class FixedResult(StrEnum):
    """A result of a step that code acts on. Any other is only shown."""

    NOTHING_TO_DO = "already done"


NOTHING_TO_DO = FixedResult.NOTHING_TO_DO
# A duration below this is not worth reading.
MIN_DURATION_S = 1.0

START_MESSAGES: Mapping[str, str] = {
    StepName.RECONNECT: "restarting the Salt minion",
    StepName.PREPARE: "installing software on the host",
    StepName.DEPLOY: "deploying the node",
    StepName.LEAVE_REGISTRY: "releasing the registry's archives",
    StepName.DRAIN: "evicting Pods",
    StepName.OUT_OF_SERVICE: "releasing its Pods and volumes",
    StepName.RESET: "stopping services and wiping the host",
    StepName.PATCH: "applying the state",
}
# ``{result}`` is the summary that the step returns.
END_MESSAGES: Mapping[str, str] = {
    StepName.REVERT_ROLES: "{result}",
    StepName.RECONNECT: "minion reconnected",
    StepName.PREPARE: "host prepared",
    StepName.DEPLOY: "node deployed",
    StepName.LEAVE_REGISTRY: "archives released",
    StepName.CORDON: "Node cordoned",
    StepName.DRAIN: "{result}",
    StepName.OUT_OF_SERVICE: "{result}",
    StepName.LEADERSHIP: "etcd leadership moved to another member",
    StepName.API_SERVER: "API server stopped",
    StepName.MEMBER: "etcd member removed",
    StepName.RESET: "host wiped",
    StepName.KEY: "minion key deleted",
    StepName.NODE: "Node deleted",
    StepName.PATCH: "{result}",
    StepName.REBOOT: "{result}",
}


def describe_success(step: str, result: Text, seconds: float) -> str:
    """Return the line for a step that has succeeded, or "" if it needs none."""
    if step not in END_MESSAGES:
        return ""
    if result is NOTHING_TO_DO:
        # A step that has announced its start must not seem to be running still.
        return NOTHING_TO_DO.value if step in START_MESSAGES else ""
    return append_duration(END_MESSAGES[step].format(result=str(result)), seconds)


def describe_failure(error: Exception, seconds: float) -> str:
    """Return the line for a step that has failed or was stopped."""
    duration = format_duration(round(seconds))
    if isinstance(error, StoppedError):
        return f"stopped after {duration}"
    if not isinstance(error, ExpandError):
        return f"FAILED after {duration}: {type(error).__name__}"
    # The first problem is usually the cause of the others, which the report lists.
    cause = sanitize(join_hints([error.headline, *error.problems[:1]], ": "))
    if len(error.problems) > 1:
        cause += f" (and {len(error.problems) - 1} more)"
    return f"FAILED after {duration}: {cause}"


def append_duration(message: str, seconds: float) -> str:
    """Append how long something took, unless it was almost instant."""
    if seconds < MIN_DURATION_S:
        return message
    return f"{message} in {format_duration(round(seconds))}"

"""Tell a node's steps from their Salt states in a report, and count them as the plan does.

A step is a row of a step table (see ``runs/steps.py``). The report's list ``steps`` is longer than
the plan's: it also has each Salt state, and checks that no plan lists, such as ``health``.
"""

from __future__ import annotations

from metalk8s_expand.runs.reports.schema import NodeData, StepData
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName

# Reports name a Salt state "STEP: STATE".
STATE_SEPARATOR = ": "


def list_steps(node: NodeData) -> list[StepData]:
    """Return the steps that ran on a node, without their Salt states."""
    return [step for step in node["steps"] if STATE_SEPARATOR not in step["name"]]


def format_step_count(node: NodeData) -> str:
    """Say how many of a node's planned steps succeeded, such as "5 of 7"."""
    succeeded = {step["name"] for step in list_steps(node) if step["ok"]}
    if HOST_CHECKS in succeeded:
        succeeded.remove(HOST_CHECKS)
        succeeded.update((StepName.CHECK_SSH, StepName.PREFLIGHT))
    planned = node["planned_steps"]
    if not planned:
        # A rejected node has no planned steps, and earlier releases did not store them.
        return str(len(succeeded - {StepName.HEALTH}))
    return f"{len(succeeded.intersection(planned))} of {len(planned)}"

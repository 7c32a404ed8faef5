"""Tell the operator what remains to be done after a node's removal."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.planning.credentials import build_credential_notes
from metalk8s_expand.platform.hints import (
    Hint,
    build_command,
)
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.steps import StepName


def build_notes(removal: Removal, result: NodeReport) -> list[Problem]:
    """Return the closing notes of a removal's report."""
    name = removal.name
    plan = removal.plan
    if plan.is_empty:
        return [] if plan.pending_work else [to_problem(f"{name} does not exist: nothing to do")]
    if not result.ok:
        return [_describe_failed_removal(removal, result)]

    notes = []
    if plan.host_abandoned:
        notes += build_credential_notes(name, plan.roles, removal.inventory.host_files)
    if name in removal.settings.nodes:
        hint = Hint(
            f"the pillar still declares {name}; remove it there, or the next expand adds it again."
            " To replace the host instead, update its address and SSH host key in the pillar, and"
            f" run: ",
            build_command("expand", name),
        )
        notes.append(to_problem(hint))
    return notes


def _describe_failed_removal(removal: Removal, result: NodeReport) -> Problem:
    """Describe the state in which a failed removal left the node, and how to continue."""
    name = removal.name
    started_steps = {step.name for step in result.steps}
    if started_steps <= {StepName.GUARD}:
        return to_problem(f"this run has not changed {name}")

    if started_steps <= {StepName.GUARD, StepName.DEQUEUE, StepName.LEAVE_REGISTRY}:
        note = "is partly removed; run the same command again to finish"
    else:
        note = "is partly removed and stays cordoned; run the same command again to finish"
    problem = Problem("node-partly-removed", note, name, prefix=f"{name} ")
    # The deletion of a Node cannot be undone once it has started.
    was_terminating = termination.is_terminating(removal.inventory.node)
    may_be_deleted = was_terminating or StepName.NODE in started_steps
    if name in removal.settings.nodes and not may_be_deleted:
        return problem.extend(", or add the node again: ", build_command("expand", name))
    return problem

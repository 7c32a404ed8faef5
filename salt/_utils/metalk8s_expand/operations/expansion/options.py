"""The options of an expansion, and the commands that repeat them."""

from __future__ import annotations

from dataclasses import dataclass

from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs.options import RunOptions, collect_arguments, option


@dataclass(frozen=True)
class ExpandOptions(RunOptions):
    """The options of ``expand`` and ``add_node``, apart from ``PlanOptions``."""

    # Continue without the hosts that fail the preflight checks.
    skip_failed: bool = False
    # None runs the Pod test on the nodes that the run deploys. True runs it on all selected
    # nodes, and also fails them if it is inconclusive. False turns it off.
    probe: bool | None = None
    # Show every detail of the plan, in a preview or at the prompt.
    verbose: bool = option(False, is_suggested=False)


# The arguments that ``expand`` accepts, but ``add_node`` does not.
_BATCH_ARGUMENTS = ("max_parallel", "skip_failed")


def build_expand_command(
    request: ExpandRequest, options: ExpandOptions, **overrides: object
) -> Command:
    """Return the command that repeats a request. ``overrides`` add or replace options."""
    arguments = collect_arguments(request.options, options, **overrides)
    batch_arguments = {name: arguments.pop(name, None) for name in _BATCH_ARGUMENTS}
    is_batch = any(value is not None for value in batch_arguments.values())

    selection = request.selection
    # Only ``add_node`` accepts a node's settings on the command line.
    if request.overrides or (request.takes_one_node and not is_batch):
        return build_command("add_node", selection.single, **request.overrides, **arguments)
    if selection.single and not is_batch:
        return build_command("expand", selection.single, **arguments)
    return build_command("expand", **selection.arguments(), **batch_arguments, **arguments)

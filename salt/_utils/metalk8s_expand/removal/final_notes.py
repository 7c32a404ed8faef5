"""Finish a removal, and tell the operator what remains to be done."""

from __future__ import annotations

from metalk8s_expand.cluster import standalone_proxies
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import roles, termination
from metalk8s_expand.removal.credentials import advise_on_credentials
from metalk8s_expand.removal.operation import Removal
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.steps import StepName


def build_final_notes(removal: Removal, result: NodeReport) -> list[str]:
    """Return notes for the operator, and the nodes that do not know of the removal yet."""
    name, plan = removal.name, removal.plan
    if plan.empty:
        notes = [f"{name} does not exist: nothing to do"]
        if roles.MASTER in removal.inventory.roles:
            # An earlier run may have been killed right after it deleted the Node.
            notes += removal.run.update_proxies_of_metalk8s()
        return notes
    if not result.ok and all(step.name == StepName.GUARD for step in result.steps):
        return [f"this run has not changed {name}: run the same command again"]
    if not result.ok:
        reached_cordon = any(
            step.name not in (StepName.GUARD, StepName.LEAVE_REGISTRY) for step in result.steps
        )
        state = "is partly removed and stays cordoned" if reached_cordon else "is partly removed"
        note = f"{name} {state}: run the same command again"
        # A Node that is being deleted cannot be kept.
        was_terminating = termination.is_terminating(removal.inventory.node)
        may_be_deleted = was_terminating or any(step.name == StepName.NODE for step in result.steps)
        if name in removal.settings.nodes and not may_be_deleted:
            note += f", or add the node again: {format_command('expand', name)}"
        return [note]
    notes = advise_on_credentials(name, plan.roles) if plan.given_up else []
    if name in removal.settings.nodes:
        notes.append(
            f"the pillar still declares {name}: the next expand adds it again; to prevent that,"
            " remove it from the pillar"
        )
    if roles.MASTER in plan.roles:
        notes += _update_own_proxies(removal) + removal.run.update_proxies_of_metalk8s()
    return notes


def _update_own_proxies(removal: Removal) -> list[str]:
    """Let this project's API proxies forget the node; return which still list it, and why.

    This is best effort: the proxies skip unhealthy servers. They list declared servers too.
    """
    world, name = removal.run.cluster, removal.name
    skip = "they skip it while it does not answer"
    try:
        nodes = standalone_proxies.select_standalone_nodes(world, world.kube.nodes())
        if nodes and name in removal.settings.nodes:
            return [f"the API proxies list {name} as long as the pillar does; {skip}"]
        result = standalone_proxies.update(world, nodes)
    except ExpandError as error:
        return [f"the API proxies may still list {name}: {error.message}; {skip}"]
    if not result.behind:
        return []
    names = format_first_names(result.behind)
    return [
        f"these API proxies may still list {name}: {names}; {skip}; start their minions, and the"
        " next expand updates them"
    ]

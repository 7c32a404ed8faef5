"""Update the API proxies after a node's removal, and tell the operator what remains to be done.

An API proxy is the local load balancer through which a node reaches the API servers.

A removal, or run, is one execution of the ``remove_node`` command.
"""

from __future__ import annotations

from metalk8s_expand.cluster import standalone_proxies
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ExpandError
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import roles, termination
from metalk8s_expand.problems import Problem
from metalk8s_expand.removal.credentials import advise_on_credentials
from metalk8s_expand.removal.operation import Removal
from metalk8s_expand.runs.reports.report import NodeReport
from metalk8s_expand.runs.steps import StepName


def update_proxies_and_build_notes(removal: Removal, result: NodeReport) -> list[str]:
    """Return the closing notes of a removal's report, and update the API proxies if needed.

    Each node reaches the API servers through a local proxy. If a master was removed, this function
    takes it out of those proxies, which may restart them.
    """
    name = removal.name
    plan = removal.plan
    if plan.is_empty:
        notes = [f"{name} does not exist: nothing to do"]
        if roles.MASTER in removal.inventory.roles:
            # An earlier run may have been killed right after it deleted the Node.
            notes += removal.run.update_metalk8s_proxies()
        return notes
    if not result.ok:
        return [_describe_failed_removal(removal, result)]

    notes = []
    if plan.host_abandoned:
        notes += advise_on_credentials(name, plan.roles)
    if name in removal.settings.nodes:
        notes.append(
            f"the pillar still declares {name}; remove it there, or the next expand adds it again."
            " To replace the host instead, update its address and SSH host key in the pillar, and"
            f" run: {format_command('expand', name)}"
        )
    if roles.MASTER in plan.roles:
        notes += _update_standalone_proxies(removal)
        notes += removal.run.update_metalk8s_proxies()
    return notes


def _describe_failed_removal(removal: Removal, result: NodeReport) -> str:
    """Describe the state in which a failed removal left the node, and how to continue."""
    name = removal.name
    started_steps = {step.name for step in result.steps}
    if started_steps <= {StepName.GUARD}:
        return f"this run has not changed {name}"

    if started_steps <= {StepName.GUARD, StepName.LEAVE_REGISTRY}:
        note = "is partly removed; run the same command again to finish"
    else:
        note = "is partly removed and stays cordoned; run the same command again to finish"
    # The deletion of a Node cannot be undone once it has started.
    was_terminating = termination.is_terminating(removal.inventory.node)
    may_be_deleted = was_terminating or StepName.NODE in started_steps
    if name in removal.settings.nodes and not may_be_deleted:
        note += f", or add the node again: {format_command('expand', name)}"
    return Problem("node-partly-removed", note, name, prefix=f"{name} ")


def _update_standalone_proxies(removal: Removal) -> list[str]:
    """Take the removed master out of the API server proxies on nodes deployed without MetalK8s.

    Return notes if any proxy may still list it. This is best effort, because the proxies skip
    unhealthy servers. Nothing is updated while the node is still in the pillar, because the proxies
    list every master that the pillar has.
    """
    cluster = removal.run.cluster
    name = removal.name
    reassurance = "they skip it while it does not respond"
    try:
        nodes = standalone_proxies.select_standalone_nodes(cluster, cluster.kube.nodes())
        if nodes and name in removal.settings.nodes:
            return [f"the API proxies list {name} as long as the pillar does; {reassurance}"]
        result = standalone_proxies.update(cluster, nodes)
    except ExpandError as error:
        return [f"the API proxies may still list {name}: {error.message}; {reassurance}"]
    if not result.stale:
        return []
    stale_nodes = format_first_names(result.stale)
    return [
        f"these API proxies may still list {name}: {stale_nodes}; {reassurance}; the next"
        " expand updates those on nodes that are Ready and whose minions respond"
    ]

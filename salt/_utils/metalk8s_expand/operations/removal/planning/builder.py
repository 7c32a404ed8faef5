"""Build the plan of a removal from the nodes' inventories."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.hosts.verdict import Identity
from metalk8s_expand.operations.removal.planning.blockers import (
    find_blockers,
    find_control_plane_blockers,
)
from metalk8s_expand.operations.removal.planning.host_advice import describe_mismatch, suggest_proof
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.node_plan import Guard, NodeRemovalPlan
from metalk8s_expand.operations.removal.planning.order import list_opening_steps, order_nodes
from metalk8s_expand.operations.removal.planning.plan import RemovalPlan
from metalk8s_expand.operations.removal.request import RemovalRequest
from metalk8s_expand.operations.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.messages import Hint, Problem, join_hints, to_problem
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.reports import current_notes
from metalk8s_expand.runs.steps import select_steps


def build_removal_plan(
    inventories: Iterable[NodeInventory],
    request: RemovalRequest,
    max_parallel: int = 1,
    learners: Mapping[str, str] = {},
) -> RemovalPlan:
    """Plan a removal without any I/O. If any node has a blocker, no node has steps.

    Each node is judged by the etcd members that are left when its turn comes.
    """
    urls = set(learners.values())
    nodes = []
    for inventory, earlier in order_nodes(inventories):
        learner_ids = {
            member.id for member in inventory.members if urls.intersection(member.peer_urls)
        }
        nodes.append(_plan_node(inventory.without_members(learner_ids), request, earlier))
    plan = RemovalPlan(request, tuple(nodes), max_parallel, learners=learners)
    return plan.refuse() if plan.blockers else plan


def _plan_node(
    inventory: NodeInventory, request: RemovalRequest, earlier_member_ids: frozenset[int]
) -> NodeRemovalPlan:
    options = request.options
    inventory = replace(inventory, host_abandoned=options.force and not inventory.is_blank)
    expected = inventory.without_members(earlier_member_ids)
    plan = NodeRemovalPlan(
        inventory,
        blockers=tuple(find_blockers(expected, options.force)),
        accepted_losses=tuple(options.consent.select_accepted(inventory.losses)),
        refused_losses=tuple(options.consent.select_refused(inventory.losses)),
        guard=_evaluate_guard(expected) if expected.exists else None,
        earlier_member_ids=earlier_member_ids,
    )
    if plan.blockers or plan.refused_losses:
        return plan
    opening = list_opening_steps(request)
    steps = sorted(REMOVAL_STEPS, key=lambda step: step.name not in opening)
    return replace(
        plan,
        steps=select_steps(steps, expected),
        warnings=tuple(_collect_warnings(expected)),
    )


def _evaluate_guard(inventory: NodeInventory) -> Guard:
    """Return whether the cluster works without the node, and how etcd's fault tolerance changes."""
    problems = [blocker.problem.text for blocker in find_control_plane_blockers(inventory)]
    tolerance = None
    member = inventory.member
    if member:
        remaining_members = [other for other in inventory.members if other.id != member.id]
        tolerance = {
            "before": quorum.compute_tolerance(inventory.members),
            "after": quorum.compute_tolerance(remaining_members),
        }
    return {
        "agrees": not problems,
        "problems": problems,
        "etcd": tolerance,
        "api_servers": list(inventory.other_masters),
    }


def _collect_warnings(inventory: NodeInventory) -> Iterator[Problem]:
    """Yield warnings about what the removal leaves behind or may have to wait for."""
    name = inventory.name
    yield from inventory.add_ons.warnings
    yield from _warn_about_kept_data(inventory)
    yield from _warn_about_other_prepared_host(inventory)
    if not inventory.exists:
        if mismatch := describe_mismatch(inventory):
            hint = (
                suggest_proof(inventory) or "To wipe a host, declare it under the name that it has"
            )
            yield Problem(
                "host-not-wiped", f"the host of {name} was not wiped, because {mismatch}. {hint}"
            )
        elif inventory.contact and inventory.host.report is None:
            reason = join_hints([inventory.host.failure, inventory.host.hint])
            message = f"the host of {name} could not be checked, and may not be wiped: "
            yield to_problem(Hint(message, reason))
        return
    if inventory.finalizers:
        finalizers = sanitize(", ".join(inventory.finalizers))
        yield Problem(
            current_notes.FINALIZERS_CODE,
            f"the deletion of Node {name} waits for its finalizers: {finalizers}",
        )


def _warn_about_other_prepared_host(inventory: NodeInventory) -> Iterator[Problem]:
    prepared_at = inventory.preparation.address if inventory.preparation else ""
    contact = inventory.contact
    is_confirmed = inventory.verdict.identity is Identity.THIS_NODE
    if contact and prepared_at not in ("", contact.address) and not is_confirmed:
        yield Problem(
            "host-not-wiped",
            f"{inventory.name} was prepared at {prepared_at}, and that host is not wiped. To wipe"
            " it, declare the node with that address, and remove it",
        )


def _warn_about_kept_data(inventory: NodeInventory) -> Iterator[Problem]:
    report = inventory.host.report
    if report is None:
        return
    if inventory.host_report:
        for item in report.kept:
            yield Problem("host-data-kept", f"not wiped on the host of {inventory.name}: {item}")
    elif report.salt_ssh_paths:
        yield Problem(
            "host-data-kept",
            f"if a deployment of {inventory.name} was started on the machine at its address, delete"
            f" salt-ssh's copy of the pillar there: {format_first_names(report.salt_ssh_paths)}",
        )

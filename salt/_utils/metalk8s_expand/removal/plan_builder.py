"""Build the plan of a removal from the node's inventory."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.etcd import quorum
from metalk8s_expand.removal.blockers import (
    describe_orphaned_volumes,
    find_blockers,
    find_guard_blockers,
)
from metalk8s_expand.removal.inventory import NodeInventory
from metalk8s_expand.removal.plan import RemovalOptions, RemovalPlan
from metalk8s_expand.removal.registry.rules import find_warnings
from metalk8s_expand.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.runs.steps import select_steps
from metalk8s_expand.sanitize import sanitize


def build_removal_plan(inventory: NodeInventory, options: RemovalOptions) -> RemovalPlan:
    refused = tuple(find_blockers(inventory, options.force, options.allowed))
    found = replace(inventory, given_up=options.force and not inventory.is_blank)
    return RemovalPlan(
        inventory.name,
        inventory.roles,
        () if refused else select_steps(REMOVAL_STEPS, found),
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
    problems = [blocker.text for blocker in find_guard_blockers(inventory)]
    etcd = None
    if member := inventory.member:
        staying = [other for other in inventory.members if other.id != member.id]
        etcd = {
            "before": quorum.compute_tolerance(inventory.members),
            "after": quorum.compute_tolerance(staying),
        }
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
    yield from find_warnings(inventory)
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
        finalizers = sanitize(", ".join(inventory.finalizers))
        yield f"the deletion of Node {name} waits for its finalizers: {finalizers}"
    if inventory.pinned_volumes:
        claims = format_first_names(["/".join(item.claim) for item in inventory.pinned_volumes])
        yield (
            f"these claims stay bound to volumes that only {name} can serve: {claims}. Their Pods"
            " stay Pending until you add the node again or delete the claims"
        )
    if inventory.volumes:
        volumes = format_first_names(inventory.volumes)
        yield (
            f"the Volumes {volumes} keep referring to {name}."
            f" {describe_orphaned_volumes(inventory.volumes)}"
        )

"""Rules and warnings for removing a node that is part of MetalK8s's container image registry.

Such a node has "archives": NodeSolutionArchive objects, one for each image archive that it stores.
Their deletion only completes when the registry's agent Pod on that node removes their finalizers.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.platform.kubernetes.types import NodeObject
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.reports import current_notes


def can_agent_run(node: NodeObject | None, host_is_gone: bool) -> bool:
    """Return whether the image registry's agent Pod can still run on a node.

    That takes a Ready Node whose host is neither off nor wiped. Only a running agent removes the
    finalizers of the node's NodeSolutionArchives.
    """
    return node is not None and not host_is_gone and not health.find_ready_problems(node)


def format_cleanup_commands(archives: Sequence[str]) -> str:
    """Return kubectl commands that delete these NodeSolutionArchives and clear their finalizers."""
    objects = shlex.join(["nodesolutionarchives", *map(sanitize, archives)])
    return (
        f"kubectl delete {objects} --wait=false --ignore-not-found"
        f" && kubectl patch {objects} {termination.CLEAR_FINALIZERS}"
    )


def describe_orphaned_archives(node: str, archives: Sequence[str]) -> str:
    """Return advice on deleting NodeSolutionArchives whose finalizers no agent will remove."""
    commands = format_cleanup_commands(archives)
    return (
        f"the registry agent of {node} cannot release its archives, and the registry operator"
        f" waits for them forever. After the removal, delete them on the bootstrap node:"
        f" {commands}"
    )


def find_registry_warnings(inventory: NodeInventory) -> Iterator[str]:
    """Yield warnings about how removing the node affects MetalK8s's container image registry.

    There is one if this is the last registry node, and one if the node's NodeSolutionArchives will
    be left behind because the agent that removes their finalizers cannot run.
    """
    name = inventory.name
    if inventory.is_last_registry:
        message = (
            f"{name} is the last node with the role registry: without it, the registry has no copy"
            " of its archives and serves no image. Give the role to another node first"
        )
        yield Problem(current_notes.LAST_REGISTRY_CODE, message)
    host_is_gone = inventory.host_abandoned or inventory.is_blank
    if inventory.archives and not can_agent_run(inventory.node, host_is_gone):
        yield describe_orphaned_archives(name, inventory.archives)

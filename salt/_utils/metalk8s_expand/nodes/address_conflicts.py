"""Hints for a new node whose host or address already belongs to a Node with another name.

There are two common causes: the node was renamed in the pillar, or a freshly installed host has
taken over the address of a dead node. The plan and the preflight share these hints.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from metalk8s_expand.clients.kubernetes.metadata import get_labels, get_name
from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes import health, roles, termination
from metalk8s_expand.nodes.spec import NodeSpec


@dataclass(frozen=True)
class Termination:
    """The message for a Node that is being deleted."""

    # Says that the Node is terminating, and names its finalizers.
    problem: str
    # How to finish the deletion.
    advice: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.advice}"


@dataclass(frozen=True)
class Owner:
    """The existing Node that the host or the address belongs to."""

    name: str
    ready: bool = True
    # Whether the pillar declares a node with this name.
    declared: bool = False
    # Whether it is the bootstrap node.
    bootstrap: bool = False
    # Set if the Node is being deleted.
    termination: Termination | None = None

    @classmethod
    def from_node(cls, node_obj: NodeObject, declared_names: Collection[str]) -> Owner:
        deletion = None
        if termination.is_terminating(node_obj):
            deletion = Termination(termination.describe(node_obj), termination.advise(node_obj))
        return cls(
            name=get_name(node_obj),
            ready=not health.find_ready_problems(node_obj),
            declared=get_name(node_obj) in declared_names,
            bootstrap=roles.format_label_key(roles.BOOTSTRAP) in get_labels(node_obj),
            termination=deletion,
        )

    @property
    def may_be_replaced(self) -> bool:
        """Whether a freshly installed host at this Node's address can be taken as its successor."""
        if self.bootstrap or self.declared:
            return False
        return not self.ready or self.termination is not None


def advise_rename(node: NodeSpec, owner: Owner, has_moved: bool = False) -> str:
    """Return the hint for a host that already runs as ``owner``, possibly at a new address."""
    if owner.bootstrap:
        return f"{owner.name} is the bootstrap node: correct the address of {node.name}"
    if has_moved:
        # remove_node would look for the host at its old address, and leave it unwiped.
        return (
            f"a node cannot be renamed in place, so declare this host as {owner.name} again, run"
            f" {format_command('remove_node', owner.name)}, declare it as {node.name}, and run"
            f" {node.command()}"
        )
    if owner.termination:
        return f"{owner.termination}; then run {node.command()}"
    return (
        f"a node cannot be renamed in place, so remove {owner.name} first with"
        f" {format_command('remove_node', owner.name)} and then run {node.command()}; if"
        f" {node.name} is meant to be another host, correct its address"
    )


def advise_replacement(node: NodeSpec, owner: Owner) -> str:
    """Return the hint for a freshly installed host at the address of a dead node."""
    if owner.termination:
        return f"{owner.termination}; then run {node.command()}"
    return (
        f"if the host of {owner.name} was reinstalled or is gone for good, remove that node first"
        f" with {format_command('remove_node', owner.name, force=True)} and then run"
        f" {node.command()}"
    )


def explain_conflict(node: NodeSpec, owner: Owner, is_blank: bool | None) -> str:
    """Explain the address conflict that keeps the node out of the plan, and how to resolve it.

    ``is_blank`` says whether the host is freshly installed. It is None if it was not inspected.
    """
    conflict = f"the address {node.address} of {node.name} belongs to Node {owner.name}"
    if owner.declared and not owner.termination:
        return (
            f"{conflict}, which is declared at another address: correct the addresses; if"
            f" {owner.name} has moved, run {format_command('expand', owner.name)} first"
        )
    if not owner.may_be_replaced or is_blank is False:
        return f"{conflict}, so this host is node {owner.name}: {advise_rename(node, owner)}"
    if is_blank or owner.termination:
        return f"{conflict}: {advise_replacement(node, owner)}"
    return (
        f"{conflict}, which is not Ready and has to be removed first:"
        f" {format_command('remove_node', owner.name)}; {advise_replacement(node, owner)}"
    )

"""Decide which steps a declared node needs.

Each ``reason_to_*`` function returns the reason that the plan shows, or None if the step is not
needed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.nodes import health
from metalk8s_expand.nodes.cordon import is_cordoned_by_us

# The reasons of the steps of a node that is new to the cluster.
NO_NODE = "no Node of this name exists"
NEVER_DEPLOYED = "it was never deployed"
RECOVERS = "it is deployed and not healthy: expand waits until it recovers, and does not deploy it"


@dataclass(frozen=True)
class NodeCondition:
    """What was found on a deployed node: ``problems`` are sentences, ``remedy`` helps if they stay.

    ``deploy`` is the reason why only a deployment helps, ``refused`` why none can, with the
    commands that do. ``minion`` is the reason why the master does not reach the minion of a live
    host. ``redeploy`` says that the operator requests a deployment.
    """

    problems: tuple[str, ...] = ()
    minion: str = ""
    redeploy: bool = False
    deploy: str = ""
    remedy: str = ""
    refused: str = ""


@dataclass(frozen=True)
class DeclaredNode:
    """What the steps of a declared node follow from.

    ``node_obj`` is its Node object, which differs from the declaration in ``changes`` places. A
    deployed node without a condition is not healthy. ``can_prepare`` says whether its version has a
    preparation of hosts.
    """

    node_obj: NodeObject | None
    changes: int
    condition: NodeCondition | None
    can_prepare: Callable[[], bool]


def reason_to_register(node: DeclaredNode) -> str | None:
    if node.node_obj is None:
        return NO_NODE
    places = f"{node.changes} place{'s' if node.changes > 1 else ''}"
    return f"the Node differs from the declaration in {places}" if node.changes else None


def reason_to_reconnect(node: DeclaredNode) -> str | None:
    if node.condition is None:
        return None
    return node.condition.minion or None


def reason_to_deploy(node: DeclaredNode) -> str | None:
    if node.node_obj is None or not health.is_deployed(node.node_obj):
        return NEVER_DEPLOYED
    if node.condition is None:
        return None
    requested = "redeploy=True requests it" if node.condition.redeploy else None
    return node.condition.deploy or requested


def reason_to_check_host(node: DeclaredNode) -> str | None:
    return "the expansion will change the host" if reason_to_deploy(node) else None


def reason_to_prepare(node: DeclaredNode) -> str | None:
    reason = reason_to_deploy(node)
    return reason if reason and node.can_prepare() else None


def reason_to_verify(node: DeclaredNode) -> str | None:
    condition = node.condition
    ill = condition is None or condition.problems or health.find_ready_problems(node.node_obj or {})
    return RECOVERS if ill else None


def reason_to_uncordon(node: DeclaredNode) -> str | None:
    if node.node_obj is None:
        return "its registration cordons it"
    is_ours = is_cordoned_by_us(node.node_obj)
    return "its registration left it cordoned" if is_ours else None

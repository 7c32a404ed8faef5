"""Decide which steps a node needs in order to match its declaration.

Each ``reason_to_*`` function returns the reason that the plan shows, or None if the step is not
needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import (
    awaits_pod_test,
    has_claimed_cordon,
    is_cordoned_by_us,
)
from metalk8s_expand.operations.registration.evictions import describe_displaced
from metalk8s_expand.platform.hints import Text
from metalk8s_expand.platform.kubernetes.types import NodeObject, PodObject
from metalk8s_expand.platform.problems import Problem

NEVER_DEPLOYED = "it was never deployed"
AWAITS_RECOVERY = "it is deployed but unhealthy, so expand only waits for it to recover"


@dataclass(frozen=True)
class RoleChange:
    """How a run changes the roles of a deployed node. The defaults change nothing."""

    # The declared roles that are not deployed yet. An interrupted run may have set their labels.
    added: tuple[str, ...] = ()
    # The roles of an unfinished addition that are neither declared any longer nor served.
    reverted: tuple[str, ...] = ()
    # The roles that an earlier run has added and verified before it failed or was interrupted.
    verified: tuple[str, ...] = ()
    # Whether the node needed a deployment before any role was added.
    needed_repair: bool = False

    @property
    def new_roles(self) -> tuple[str, ...]:
        """The roles that a deployment of the node would add or finish."""
        return self.added or self.verified


@dataclass(frozen=True)
class NodeDiagnosis:
    """What is wrong with a node, and what would repair it. The defaults describe a healthy node."""

    # The node's current health problems.
    problems: tuple[Problem, ...] = ()
    # Why the master cannot reach the minion, although the host is up.
    reconnect_reason: Text | None = None
    # Whether the operator passed ``redeploy=True``.
    redeploy: bool = False
    # Why only a new deployment can repair the node.
    deploy_reason: Text | None = None
    # What the operator should do if the problems persist.
    hint: Text | None = None
    # Why the run must reject the node, with the commands that can fix it instead.
    blocker: Problem | None = None
    role_change: RoleChange = RoleChange()


@dataclass(frozen=True)
class DeclaredNode:
    """The observed state of a node that the pillar lists, from which its steps are selected."""

    # The Node in the API, or None if it is not registered.
    node_obj: NodeObject | None
    # The number of fields in which the Node differs from its declaration.
    change_count: int
    # None if the node was not examined. A deployed node then counts as unhealthy.
    condition: NodeDiagnosis | None
    # The Pods that those differences would stop, or None if it needs no drain.
    displaced: Sequence[PodObject] | None = None

    @property
    def role_change(self) -> RoleChange:
        return self.condition.role_change if self.condition else RoleChange()


def reason_to_drain(node: DeclaredNode) -> str | None:
    if node.displaced is None:
        return None
    if node.displaced:
        return describe_displaced(node.displaced)
    return "an earlier run has not finished its drain"


def reason_to_revert_roles(node: DeclaredNode) -> str | None:
    if reverted := node.role_change.reverted:
        return f"an earlier run began to add {', '.join(reverted)}, but that is no longer declared"
    return None


def reason_to_register(node: DeclaredNode) -> str | None:
    """Return why the Node object has to be created or updated, or None if it is up to date."""
    if node.node_obj is None:
        return "no Node of this name exists"
    # Other nodes act on role labels, so the deploy step sets new ones at the last moment.
    if not node.change_count or node.role_change.added:
        return None
    noun = "field" if node.change_count == 1 else "fields"
    return f"the Node differs from the declaration in {node.change_count} {noun}"


def reason_to_reconnect(node: DeclaredNode) -> Text | None:
    if node.condition is None:
        return None
    return node.condition.reconnect_reason


def reason_to_deploy(node: DeclaredNode) -> Text | None:
    """Return why the node has to be deployed, for the first time or again, or None."""
    if node.node_obj is None or not health.is_deployed(node.node_obj):
        return NEVER_DEPLOYED
    if node.condition is None:
        return None
    if added := node.role_change.added:
        return f"it takes on {', '.join(added)}"
    if node.condition.deploy_reason:
        return node.condition.deploy_reason
    return "redeploy=True requests it" if node.condition.redeploy else None


def reason_to_check_host(node: DeclaredNode) -> str | None:
    return "the expansion will change the host" if reason_to_deploy(node) else None


def reason_to_verify(node: DeclaredNode) -> str | None:
    """Return why the run has to wait for the node to become healthy, or None if it is healthy."""
    if node.condition is None or node.condition.problems:
        return AWAITS_RECOVERY
    return AWAITS_RECOVERY if health.find_ready_problems(node.node_obj or {}) else None


def reason_to_uncordon(node: DeclaredNode) -> str | None:
    """Return why the node will have to be uncordoned, or None if it will not.

    This extension creates each new Node cordoned, and only removes a cordon that it has set itself.
    """
    if node.node_obj is None:
        return "a new Node is cordoned until it is verified"
    if node.displaced is not None:
        return "the drain cordons it, unless someone else has"
    if awaits_pod_test(node.node_obj) and not reason_to_deploy(node):
        return "it has not passed the Pod test since its deployment"
    if has_claimed_cordon(node.node_obj):
        return "it has not been verified since its deployment"
    return (
        "it is still cordoned from its registration" if is_cordoned_by_us(node.node_obj) else None
    )

"""The steps that the ``expand`` command can run to add or repair a node, in order.

In each entry, ``purpose`` says what is true after the step, ``reason`` returns why a node needs it
or None if it is skipped, and ``run`` does the work. The first two steps have no ``run``, because
all hosts are checked together beforehand.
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
from metalk8s_expand.operations.expansion import steps
from metalk8s_expand.operations.expansion.drain import drain_node
from metalk8s_expand.operations.expansion.roles.withdrawal import revert_roles
from metalk8s_expand.operations.expansion.step_reasons import NodeDiagnosis, RoleChange
from metalk8s_expand.operations.expansion.verify.node_verification import verify_node
from metalk8s_expand.operations.registration.blockers import describe_displaced
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.messages import Text
from metalk8s_expand.runs.steps import Step, StepName

NEVER_DEPLOYED = "it was never deployed"
AWAITS_RECOVERY = "it is deployed but unhealthy, so expand only waits for it to recover"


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


# No plan lists this step. The scheduler inserts it when it is a control-plane node's turn to join.
HEALTH_STEP = Step(
    name=StepName.HEALTH,
    purpose="the control plane is healthy, before a control-plane node joins",
    run=steps.wait_for_control_plane,
    changes=False,
)
# ``planning/host_preparation.py`` plans this step, once the deployment has been inspected.
PREPARE_STEP = Step(
    name=StepName.PREPARE,
    purpose="a new host has its minion, packages and images; the cluster is unchanged",
    run=steps.prepare_host,
)

EXPANSION_STEPS = (
    Step(
        name=StepName.CHECK_SSH,
        purpose="the host accepts SSH connections with the declared key",
        reason=reason_to_check_host,
        run=None,
        changes=False,
    ),
    Step(
        name=StepName.PREFLIGHT,
        purpose="the host meets the requirements",
        reason=reason_to_check_host,
        run=None,
        changes=False,
    ),
    PREPARE_STEP,
    Step(
        name=StepName.DRAIN,
        purpose="the Pods that new labels or taints displace have moved, and are Ready again",
        reason=reason_to_drain,
        run=drain_node,
    ),
    Step(
        name=StepName.REVERT_ROLES,
        purpose="half-added roles that are no longer declared are taken back",
        reason=reason_to_revert_roles,
        run=revert_roles,
    ),
    Step(
        name=StepName.REGISTER,
        purpose="the Node matches the declaration; a new one is cordoned",
        reason=reason_to_register,
        run=steps.register_node,
    ),
    Step(
        name=StepName.RECONNECT,
        purpose="the master can reach the node's minion",
        reason=reason_to_reconnect,
        run=steps.reconnect_minion,
    ),
    HEALTH_STEP,
    Step(
        name=StepName.DEPLOY,
        purpose="the node has joined the cluster with its declared roles",
        reason=reason_to_deploy,
        run=steps.deploy_node,
    ),
    Step(
        name=StepName.VERIFY,
        purpose="the node is healthy and matches the declaration; a deployed one runs Pods",
        reason=reason_to_verify,
        run=verify_node,
        reason_if_changed="every change is verified",
        changes=False,
    ),
    Step(
        name=StepName.UNCORDON,
        purpose="Pods can be scheduled on the node",
        reason=reason_to_uncordon,
        run=steps.uncordon_node,
    ),
)

"""The steps that the ``expand`` command can run to add or repair a node, in order.

In each entry, ``purpose`` says what is true after the step, ``reason`` decides whether a node needs
the step, and ``run`` does the work. The first two steps have no ``run``, because all hosts are
checked together beforehand.
"""

from __future__ import annotations

from metalk8s_expand.operations.expansion import step_reasons, steps
from metalk8s_expand.operations.expansion.drain import drain_node
from metalk8s_expand.operations.expansion.roles.withdrawal import revert_roles
from metalk8s_expand.operations.expansion.verify.node_verification import verify_node
from metalk8s_expand.runs.steps import Step, StepName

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
        reason=step_reasons.reason_to_check_host,
        run=None,
        changes=False,
    ),
    Step(
        name=StepName.PREFLIGHT,
        purpose="the host meets the requirements",
        reason=step_reasons.reason_to_check_host,
        run=None,
        changes=False,
    ),
    PREPARE_STEP,
    Step(
        name=StepName.DRAIN,
        purpose="the Pods that new labels or taints displace have moved, and are Ready again",
        reason=step_reasons.reason_to_drain,
        run=drain_node,
    ),
    Step(
        name=StepName.REVERT_ROLES,
        purpose="half-added roles that are no longer declared are taken back",
        reason=step_reasons.reason_to_revert_roles,
        run=revert_roles,
    ),
    Step(
        name=StepName.REGISTER,
        purpose="the Node matches the declaration; a new one is cordoned",
        reason=step_reasons.reason_to_register,
        run=steps.register_node,
    ),
    Step(
        name=StepName.RECONNECT,
        purpose="the master can reach the node's minion",
        reason=step_reasons.reason_to_reconnect,
        run=steps.reconnect_minion,
    ),
    HEALTH_STEP,
    Step(
        name=StepName.DEPLOY,
        purpose="the node has joined the cluster with its declared roles",
        reason=step_reasons.reason_to_deploy,
        run=steps.deploy_node,
    ),
    Step(
        name=StepName.VERIFY,
        purpose="the node is healthy and matches the declaration; a deployed one runs Pods",
        reason=step_reasons.reason_to_verify,
        run=verify_node,
        reason_if_changed="every change is verified",
        changes=False,
    ),
    Step(
        name=StepName.UNCORDON,
        purpose="Pods can be scheduled on the node",
        reason=step_reasons.reason_to_uncordon,
        run=steps.uncordon_node,
    ),
)

"""Keep workloads off a node until it is verified.

A Node is created cordoned and the deployment's own uncordon is skipped, so a killed run leaves it
cordoned. This module covers the rest: a Node that another client has created, a working node that
the deployment cordons, and a deployment that cannot be adjusted. An operator's cordon always keeps
its owner, and so outlasts the run.
"""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.cluster.nodes.cordon import (
    CORDON_ANNOTATION,
    UNTIL_VERIFIED,
    has_claimed_cordon,
    has_our_cordon_mark,
    is_cordoned,
    is_cordoned_by_deployment,
    is_cordoned_by_us,
)
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.recovery_rules import DISTURBANCE_ANNOTATION
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.clock import Task, Wait, retry
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.runs.steps import StepName

# The API may be unavailable for a while, because a control-plane node joins at the same time.
WRITE_TIMEOUT_S = 120.0
# A rollback waits for this, and may be what brings the API back.
FAILURE_TIMEOUT_S = 20.0


def hold(expansion: Expansion, name: str, timeout: float = WRITE_TIMEOUT_S) -> Task[None]:
    """Cordon the Node until this run or a later one has verified it."""

    def update(node_obj: NodeObject) -> None:
        if not is_cordoned_by_us(node_obj):
            _claim(expansion, node_obj, must_cordon=True)

    expansion.unverified.add(name)
    yield from _update_node(expansion, name, update, timeout)


def hold_for_deployment(expansion: Expansion, name: str) -> Task[None]:
    """Cordon a new or broken node. For a working one, claim the cordon that its deployment sets."""
    node_plan = expansion.plans[name]

    def claim(node_obj: NodeObject) -> None:
        if not (node_plan.adjustments.skipped_uncordon and is_cordoned_by_us(node_obj)):
            _claim(expansion, node_obj, must_cordon=False)

    if node_plan.is_joining or node_plan.role_change.needed_repair or name in expansion.unverified:
        yield from hold(expansion, name)
    if node_plan.traits.cordons_node:
        yield from _update_node(expansion, name, claim)


def hold_for_verification(expansion: Expansion, name: str) -> Task[None]:
    """Restore the cordon if a deployment has removed it.

    A working node whose deployment sets no cordon gets one only if it fails.
    """
    if name in expansion.unverified or expansion.plans[name].traits.cordons_node:
        yield from hold(expansion, name)
    expansion.unverified.add(name)


def drop_unused_claim(expansion: Expansion, name: str) -> Task[None]:
    """Unmark a schedulable Node, so that a later cordon by MetalK8s does not pass for ours."""

    def update(node_obj: NodeObject) -> None:
        if has_claimed_cordon(node_obj) and not is_cordoned(node_obj):
            expansion.run.lock.check()
            node_registration.uncordon(expansion.run.cluster.kube, name)

    return _update_node(expansion, name, update, FAILURE_TIMEOUT_S)


def end_hold(expansion: Expansion, name: str) -> Task[None]:
    """Record that the node is verified, and uncordon it if no later step does.

    A node that was schedulable has no ``uncordon`` step. Adding one would invalidate saved plans.
    """

    def update(node_obj: NodeObject) -> None:
        if has_our_cordon_mark(node_obj):
            expansion.run.lock.check()
            node_registration.uncordon(expansion.run.cluster.kube, name)

    expansion.unverified.discard(name)
    if not expansion.plans[name].has_step(StepName.UNCORDON):
        yield from _update_node(expansion, name, update)


def _claim(expansion: Expansion, node_obj: NodeObject, must_cordon: bool) -> None:
    """Mark the Node, unless it has a cordon that no deployment of this run would replace."""
    metadata = node_obj["metadata"]
    deploys = expansion.plans[metadata["name"]].has_step(StepName.DEPLOY)
    if is_cordoned(node_obj) and not (deploys and is_cordoned_by_deployment(node_obj)):
        return
    annotations: dict[str, str | None] = {CORDON_ANNOTATION: UNTIL_VERIFIED}
    patch: JsonObject = {"metadata": {"uid": metadata["uid"], "annotations": annotations}}
    if must_cordon and not is_cordoned(node_obj):
        # If an operator has just cordoned it, writing the same value leaves them its manager.
        patch["spec"] = {"unschedulable": True}
        # The record of a drain that the operator has called off must not apply again.
        annotations[DISTURBANCE_ANNOTATION] = None
    elif has_claimed_cordon(node_obj):
        return
    expansion.run.lock.check()
    expansion.run.cluster.kube.merge_patch_node(metadata["name"], patch)


def _update_node(
    expansion: Expansion,
    name: str,
    update: Callable[[NodeObject], None],
    timeout: float = WRITE_TIMEOUT_S,
) -> Task[None]:
    def attempt() -> None:
        node_obj = expansion.run.cluster.kube.node(name)
        if node_obj is not None and not is_terminating(node_obj):
            update(node_obj)

    wait = Wait("the API to update the Node", timeout, hint=RETRY_HINT)
    return retry(wait, attempt, expansion.run.clock)

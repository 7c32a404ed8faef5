"""Predict what the drains of an expansion lose, and refuse a plan that lacks consent for it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_us
from metalk8s_expand.cluster.workloads.loss_rules import Departure, describe_losses
from metalk8s_expand.cluster.workloads.prediction import predict_losses
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_names
from metalk8s_expand.platform.errors import ConflictError, ExpandError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.runs.options import RunOptions
from metalk8s_expand.runs.plans import build_rejection
from metalk8s_expand.runs.steps import StepName


def add_losses(
    kube: Kube, plan: Plan, node_objects: Mapping[str, NodeObject], clock: Clock
) -> Plan:
    """Predict the losses of all nodes together, because their Pods compete for the same room."""
    drained = plan.only(plan.draining).nodes
    if not drained:
        return plan
    departures = [Departure(node_objects[each.name], each.displaced) for each in drained]
    changed = {each.name: _predict_node(each) for each in plan.nodes if each.changes_node}
    targets = [each for each in {**node_objects, **changed}.values() if each]
    losses = predict_losses(kube, departures, targets, clock).losses
    nodes = (replace(each, losses=losses.get(each.name, ())) for each in plan.nodes)
    return replace(plan, nodes=tuple(nodes))


def _predict_node(node_plan: NodePlan) -> NodeObject | None:
    """Return the Node as the displaced Pods will find it, or None if they cannot count on it."""
    update = node_plan.update
    if update and node_plan.has_step(StepName.DRAIN):
        # It gains nothing before its own drain, which may come last.
        return update.after if update.only_drops_labels else None
    if update is None or not node_plan.is_deployed:
        node = manifest.build_manifest(node_plan.node)
        node["metadata"]["labels"] = manifest.predict_labels(node_plan.node, node)
        return {**node, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}
    if is_cordoned_by_us(update.before):
        return {**update.after, "spec": {**update.after["spec"], "unschedulable": False}}
    return update.after


def check_consent(
    plan: Plan, options: RunOptions, repeat: Callable[..., Command]
) -> ExpandError | None:
    """``repeat`` builds the same call with other arguments. A preview leads to a preview."""
    refused = plan.refused_losses
    if not refused:
        return None
    command = repeat(
        accept_loss=plan.consent.widen(refused),
        dry_run=options.dry_run or bool(options.plan),
    )
    return build_rejection(
        plan.preview_command,
        ConflictError,
        format_names(list(dict.fromkeys(loss.node for loss in refused))),
        describe_losses(refused),
        Hint(
            "fix these problems, keep the labels and taints, or accept the loss: ",
            command,
        ),
    )

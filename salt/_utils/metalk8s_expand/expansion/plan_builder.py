"""Build the plan of an expansion from the declaration and the observed Nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from metalk8s_expand.clients.kubernetes.types import NodeObject
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.expansion.plan import NodePlan, Plan
from metalk8s_expand.expansion.step_reasons import DeclaredNode, NodeCondition
from metalk8s_expand.expansion.step_table import EXPANSION_STEPS
from metalk8s_expand.nodes import manifest
from metalk8s_expand.nodes.health import is_deployed
from metalk8s_expand.nodes.manifest import OwnedFields
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.registration.blockers import find_blocker
from metalk8s_expand.runs.steps import select_steps


def build_plan(
    declared: Settings,
    observed: Mapping[str, NodeObject],
    names: Iterable[str] | None = None,
    conditions: Mapping[str, NodeCondition] | None = None,
    owned: Mapping[str, OwnedFields] | None = None,
    can_prepare: Callable[[NodeSpec], bool] = lambda node: False,
) -> Plan:
    """Return the plan for these nodes, given the existing Nodes by name.

    If ``names`` is None, the plan covers all declared nodes. ``conditions`` are those of the
    deployed nodes; a node without one is not healthy. ``owned`` is what earlier registrations set
    on each node. ``can_prepare`` says whether a node's version has a preparation of hosts.
    SettingsError if a name is not declared.
    """
    known, found = owned or {}, conditions or {}
    plans = []
    for node in declared.chosen(names):
        owned_by_us = known.get(node.name, manifest.NOTHING_OWNED)
        node_obj, condition = observed.get(node.name), found.get(node.name)
        plan = build_node_plan(node, node_obj, condition, owned_by_us, can_prepare)
        plans.append(replace(plan, skip=tuple(sorted(declared.skipped(node.name)))))
    needed = [plan for plan in plans if plan.needed]
    return Plan(
        nodes=tuple(sorted(needed, key=lambda plan: not plan.node.is_control_plane)),
        unchanged=tuple(plan.node.name for plan in plans if not plan.needed),
        max_parallel=declared.max_parallel,
    )


def build_node_plan(
    node: NodeSpec,
    node_obj: NodeObject | None,
    condition: NodeCondition | None = None,
    owned: OwnedFields = manifest.NOTHING_OWNED,
    can_prepare: Callable[[NodeSpec], bool] = lambda node: False,
) -> NodePlan:
    """Return the plan of one node; ``node_obj`` is its Node object, or None."""
    changes = manifest.find_drift(node, node_obj or {}, owned)
    found = condition or NodeCondition()
    blocker = None if node_obj is None else find_blocker(node, node_obj, found.refused)
    refused = blocker or found.refused
    if refused:
        return NodePlan(node, (), changes, refused)
    deployed = node_obj is not None and is_deployed(node_obj)
    declared = DeclaredNode(node_obj, len(changes), condition, lambda: can_prepare(node))
    steps = select_steps(EXPANSION_STEPS, declared)
    return NodePlan(
        node,
        steps,
        changes,
        problems=found.problems,
        deployed=deployed,
        remedy=found.remedy,
        is_requested_redeploy=found.redeploy and not found.deploy,
    )

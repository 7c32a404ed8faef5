"""Compare each declared node with its Node, and give it the steps that it has a reason to run."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.manifest import OwnedFields
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.recovery_rules import load_disturbance
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS, reason_to_deploy
from metalk8s_expand.operations.registration.blockers import (
    ListPods,
    SchedulingChange,
    find_blocker,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.runs.steps import select_steps


def build_plan(
    settings: Settings,
    node_objects: Mapping[str, NodeObject],
    names: Iterable[str] | None = None,
    diagnoses: Mapping[str, NodeDiagnosis] = {},
    owned: Mapping[str, OwnedFields] = {},
    list_pods: ListPods = lambda name: (),
) -> Plan:
    """Return the plan for the named nodes, or for all declared nodes if ``names`` is None.

    ``owned`` has the labels and taints that we have set on each Node, and may therefore remove.
    """
    node_plans = [
        _compare(
            NodePlan(
                node,
                node_objects.get(node.name),
                diagnoses.get(node.name) or NodeDiagnosis(),
                skipped_checks=tuple(sorted(settings.get_skipped_checks(node.name))),
            ),
            owned.get(node.name, manifest.NOTHING_OWNED),
            list_pods,
        )
        for node in settings.select_nodes(names)
    ]
    return Plan(
        nodes=tuple(each for each in node_plans if each.steps or each.blocker),
        unchanged=tuple(each.name for each in node_plans if not (each.steps or each.blocker)),
        max_parallel=settings.max_parallel,
    )


def choose_steps(node_plan: NodePlan) -> NodePlan:
    return replace(node_plan, steps=select_steps(EXPANSION_STEPS, node_plan))


def _compare(draft: NodePlan, owned: OwnedFields, list_pods: ListPods) -> NodePlan:
    node, node_obj = draft.node, draft.node_obj
    blocker = draft.diagnosis.blocker
    if node_obj is not None:
        change = draft.role_change
        changing_roles = change.reverted + (change.added if draft.diagnosis.redeploy else ())
        blocker = find_blocker(node, node_obj, blocker, changing_roles) or blocker
        if not blocker and reason_to_deploy(draft):
            node = _include_ssh_settings(node)
    draft = replace(draft, node=node, changes=manifest.find_drift(node, node_obj or {}, owned))
    if blocker:
        return draft.reject(blocker)
    if node_obj is not None:
        update = SchedulingChange.create(node, node_obj, draft.changes)
        displaced = update.find_displaced(list_pods)
        # An unfinished drain may have no Pods left.
        must_drain = displaced or (update.may_displace and load_disturbance(node_obj))
        draft = replace(draft, update=update, displaced=displaced if must_drain else None)
    return choose_steps(draft)


def _include_ssh_settings(node: NodeSpec) -> NodeSpec:
    """The deployment must log in exactly as the preflight has, which also shows that this works."""
    return replace(node, omitted_ssh=frozenset())

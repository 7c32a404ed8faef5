"""Label a deployed node with its new roles, and keep the journal's record of them."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.platform.errors import ConflictError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_uid
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import RoleAddition


def label_node(expansion: Expansion, node: NodeSpec) -> None:
    """Record the roles to add, and then update the Node to match its declaration."""
    run = expansion.run
    change = expansion.plans[node.name].role_change
    node_obj = run.cluster.kube.node(node.name)
    if node_obj is None:
        raise ConflictError(
            "cannot add the roles: its Node was deleted during the run",
            code="node-deleted",
            hint=Hint("to add it again: ", node.command()),
        )
    earlier = get_unverified_addition(run, node_obj)
    taints = earlier.previous_taints if earlier else manifest.list_tainted_roles(node_obj)
    addition = RoleAddition(get_uid(node_obj), change.added, taints, change.needed_repair)
    run.journal.record_role_addition(node.name, addition)
    run.lock.check()
    node_registration.register(
        run.cluster.kube, node, added_roles=change.added, may_stop=expansion.may_stop
    )


def get_unverified_addition(run: RunContext, node_obj: NodeObject) -> RoleAddition | None:
    addition = run.journal.record.get_role_addition(node_obj)
    return addition if addition and not addition.is_verified else None


def mark_verified(run: RunContext, name: str) -> None:
    """Record that the node serves its new roles, so that no later failure takes them back."""
    addition = run.journal.record.role_additions[name]
    run.journal.record_role_addition(name, replace(addition, is_verified=True))


def forget_verified(run: RunContext, plan: Plan) -> None:
    """Drop the verified additions of the plan's nodes, whose command has now succeeded."""
    names = plan.deploying.union(plan.verified_roles)
    for name, addition in run.journal.record.role_additions.items():
        if addition.is_verified and name in names:
            run.journal.forget_role_addition(name)

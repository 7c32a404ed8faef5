"""Decide which roles a run adds to each deployed node, and which it takes back."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health, roles
from metalk8s_expand.cluster.nodes.cordon import is_cordoned_by_deployment
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.roles.withdrawal import find_served_roles
from metalk8s_expand.operations.expansion.step_reasons import NodeDiagnosis, RoleChange
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.runs.journal.record import JournalRecord, RoleAddition


class RolePlanner:
    """Compares the declared roles of deployed nodes with their labels and the journal."""

    def __init__(
        self,
        cluster: ClusterContext,
        journal: JournalRecord | None,
        node_objects: Mapping[str, NodeObject],
    ) -> None:
        self._cluster = cluster
        self._node_objects = node_objects
        self._journal = journal

    def omit_added_roles(self, node: NodeSpec) -> NodeSpec:
        """Return the node without its new roles, whose absence is no health problem."""
        added = self._list_added_roles(node)
        return replace(node, roles=tuple(role for role in node.roles if role not in added))

    def add_role_change(self, node: NodeSpec, condition: NodeDiagnosis) -> NodeDiagnosis:
        """Return the node's diagnosis, with what the run has to do about its roles."""
        added = self._list_added_roles(node)
        addition = self._get_addition(node)
        if addition and not addition.is_verified:
            reverted = self._list_reverted_roles(node, addition)
            change = RoleChange(added, reverted, needed_repair=addition.needed_repair)
            # Otherwise, the unfinished deployment is the one that was to add the roles.
            reason = condition.deploy_reason if added or addition.needed_repair else None
            return replace(condition, role_change=change, deploy_reason=reason)
        if added:
            is_cordoned = is_cordoned_by_deployment(self._node_objects[node.name])
            change = RoleChange(added, needed_repair=is_cordoned or bool(condition.deploy_reason))
            return replace(condition, role_change=change)
        if addition:
            return replace(condition, role_change=RoleChange(verified=addition.roles))
        return condition

    def _get_addition(self, node: NodeSpec) -> RoleAddition | None:
        if self._journal is None:
            return None
        return self._journal.get_role_addition(self._node_objects[node.name])

    def _list_added_roles(self, node: NodeSpec) -> tuple[str, ...]:
        missing = health.list_added_roles(node, self._node_objects[node.name])
        addition = self._get_addition(node)
        if addition and not addition.is_verified:
            missing += addition.roles
        return tuple(role for role in roles.CORE if role in missing and role in node.roles)

    def _list_reverted_roles(self, node: NodeSpec, addition: RoleAddition) -> tuple[str, ...]:
        undeclared = roles.subtract_core_roles(addition.roles, node.roles)
        served = find_served_roles(self._cluster, node, self._node_objects[node.name], undeclared)
        return roles.subtract_core_roles(undeclared, served)

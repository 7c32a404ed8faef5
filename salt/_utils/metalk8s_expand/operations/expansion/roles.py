"""Add roles to a deployed node, and take them back if that fails.

A role that the node serves stays, because only a removal can safely stop a voter or an API server.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import cordon, health, manifest, role_files, roles, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.workloads.drain_rules import select_pods_to_evict
from metalk8s_expand.deployments.interface.traits import UNLIST_MASTER
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import NodeDiagnosis, RoleChange
from metalk8s_expand.operations.learners import Learner
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.registration.blockers import SchedulingChange
from metalk8s_expand.platform.clock import Task, Wait, retry
from metalk8s_expand.platform.errors import ConflictError, QuorumError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_labels, get_uid
from metalk8s_expand.platform.messages import Hint, Text, join_hints
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import JournalRecord, RoleAddition

# The failed deployment may have taken the API down for a while.
API_TIMEOUT_S = 120.0


@dataclass(frozen=True)
class RolePlanner:
    """Compares the declared roles of deployed nodes with their labels and the journal."""

    cluster: ClusterContext
    journal: JournalRecord | None
    node_objects: Mapping[str, NodeObject]

    def omit_added_roles(self, node: NodeSpec) -> NodeSpec:
        """Return the node without its new roles, whose absence is no health problem."""
        added = self._list_added_roles(node)
        return replace(node, roles=tuple(role for role in node.roles if role not in added))

    def add_role_change(self, node: NodeSpec, condition: NodeDiagnosis) -> NodeDiagnosis:
        node_obj = self.node_objects[node.name]
        added, reason = self._list_added_roles(node), condition.deploy_reason
        addition = self.journal.get_role_addition(node_obj) if self.journal else None
        if addition and not addition.is_verified:
            undeclared = roles.subtract_core_roles(addition.roles, node.roles)
            served = _find_served_roles(self.cluster, node, node_obj, undeclared)
            reverted = roles.subtract_core_roles(undeclared, served)
            change = RoleChange(added, reverted, needed_repair=addition.needed_repair)
            if not (added or addition.needed_repair):
                # The unfinished deployment is the one that was to add the roles.
                reason = None
        elif added:
            is_broken = bool(reason) or cordon.is_cordoned_by_deployment(node_obj)
            change = RoleChange(added, needed_repair=is_broken)
        else:
            change = RoleChange(verified=addition.roles if addition else ())
        return replace(condition, role_change=change, deploy_reason=reason)

    def _list_added_roles(self, node: NodeSpec) -> tuple[str, ...]:
        node_obj = self.node_objects[node.name]
        missing = health.list_added_roles(node, node_obj)
        if addition := _get_unverified_addition(self.journal, node_obj):
            missing += addition.roles
        return tuple(role for role in roles.CORE if role in missing and role in node.roles)


def _get_unverified_addition(
    record: JournalRecord | None, node_obj: NodeObject | None
) -> RoleAddition | None:
    addition = record.get_role_addition(node_obj) if record and node_obj else None
    return addition if addition and not addition.is_verified else None


def label_node(expansion: Expansion, node: NodeSpec) -> None:
    """Record the roles to add, and then update the Node to match its declaration."""
    run, kube = expansion.run, expansion.run.cluster.kube
    change = expansion.plans[node.name].role_change
    node_obj = kube.node(node.name)
    if node_obj is None:
        raise ConflictError(
            "cannot add the roles: its Node was deleted during the run",
            code="node-deleted",
            hint=Hint("to add it again: ", node.command(plan=expansion.options.plan)),
        )
    earlier = _get_unverified_addition(run.journal.record, node_obj)
    taints = earlier.previous_taints if earlier else manifest.list_tainted_roles(node_obj)
    addition = RoleAddition(get_uid(node_obj), change.added, taints, change.needed_repair)
    run.journal.record_role_addition(node.name, addition)
    run.lock.check()
    node_registration.register(kube, node, added_roles=change.added, may_stop=expansion.may_stop)


def mark_verified(run: RunContext, name: str) -> None:
    """Record that the node serves its new roles, so that no later failure takes them back."""
    addition = run.journal.record.get(name).role_addition
    assert addition is not None
    run.journal.record_role_addition(name, replace(addition, is_verified=True))


def forget_verified(run: RunContext, plan: Plan) -> None:
    """Drop the verified additions of the plan's nodes, whose command has now succeeded."""
    for name in plan.deploying.union(plan.verified_roles):
        addition = run.journal.record.get(name).role_addition
        if addition and addition.is_verified:
            run.journal.update(name, role_addition=None)


def revert_roles(expansion: Expansion, node: NodeSpec) -> Task[Text]:
    """The step that takes back half-added roles which the declaration no longer has."""
    notes: list[Text] = []
    reverted = expansion.plans[node.name].role_change.reverted
    yield from withdraw_roles(expansion, node, reverted, notes, is_host_idle=True)
    return join_hints(notes)


def withdraw_roles(
    expansion: Expansion,
    node: NodeSpec,
    candidates: Collection[str],
    notes: list[Text],
    is_host_idle: bool,
) -> Task[None]:
    """Take back those of these roles that nothing relies on, and put the node back in service.

    Each change is appended to ``notes``, so that it survives a later failure.
    """
    run, cluster, name = expansion.run, expansion.run.cluster, node.name
    wait = Wait("the new roles to be taken back", API_TIMEOUT_S, hint=RETRY_HINT)
    node_obj = yield from retry(wait, partial(cluster.kube.node, name), run.clock)
    addition = _get_unverified_addition(run.journal.record, node_obj)
    if node_obj is None or addition is None:
        return
    candidates = [role for role in addition.roles if role in candidates]

    # The learner goes first, so that it cannot become a voter after the decision.
    if roles.ETCD in candidates:
        try:
            learner = Learner(run, name, format_peer_url(node.address))
            if outcome := learner.remove("the node has not taken on the role"):
                notes.append(outcome)
        except (QuorumError, UnreachableError) as error:
            notes.append(f"it keeps etcd, because it may still have a learner: {error.message}")
            candidates = roles.subtract_core_roles(candidates, [roles.ETCD])
    find_needed = partial(_find_needed_roles, cluster, node, node_obj, candidates)
    if needed := (yield from retry(wait, find_needed, run.clock)):
        notes.append(f"it keeps {', '.join(needed)}, which it already serves")
    withdrawn = roles.subtract_core_roles(candidates, needed)
    remaining = replace(addition, roles=roles.subtract_core_roles(addition.roles, withdrawn))

    restore = partial(_restore_node, expansion, node, node_obj, withdrawn, remaining)
    yield from retry(wait, restore, run.clock)
    was_due = UNLIST_MASTER in run.journal.record.get(name).deferred
    must_unlist = was_due or roles.MASTER in withdrawn
    run.journal.update(name, deferred=(UNLIST_MASTER,) if must_unlist else ())
    if withdrawn:
        notes.append(f"taken back: {', '.join(withdrawn)}; its host keeps any keys and data")

    # The roles stay in the journal until their static Pods are gone, so a later run removes those.
    if not is_host_idle:
        return
    if roles.MASTER in withdrawn:
        run.lock.check()
        with run.keep_alive():
            role_files.remove_static_pods(cluster.minions(), name, [roles.MASTER])
    if roles.ETCD in withdrawn:
        get_installer(cluster, node).clear_stale_etcd(run, expansion.settings, node, None)
    _record_remaining(run, name, remaining)


def _find_served_roles(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject, candidates: Collection[str]
) -> list[str]:
    served = []
    labeled = set(candidates).intersection(roles.parse_roles(get_labels(node_obj)))
    if roles.MASTER in labeled and verification.serves_as_master(cluster, node_obj):
        served.append(roles.MASTER)
    if roles.ETCD in candidates:
        members, url = cluster.list_members(), format_peer_url(node.address)
        voters = quorum.list_voters(members or ())
        # Without a list of members, it may have a voter.
        if not members or any(each.name == node.name or url in each.peer_urls for each in voters):
            served.append(roles.ETCD)
    return served


def _find_needed_roles(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject, candidates: Collection[str]
) -> list[str]:
    """Return the served roles, and those that attracted Pods, which a rollback may not evict."""
    needed = _find_served_roles(cluster, node, node_obj, candidates)
    others = roles.subtract_core_roles(candidates, needed)
    pods = select_pods_to_evict(cluster.kube.list_cached_pods(node.name)) if others else []
    for role in others:
        keys = roles.format_label_keys([role])
        changes = [manifest.Change(f"metadata.labels[{key}]", "", None) for key in keys]
        if SchedulingChange.create(node, node_obj, changes).find_displaced(lambda _: pods):
            needed.append(role)
    return needed


def _restore_node(
    expansion: Expansion,
    node: NodeSpec,
    node_obj: NodeObject,
    withdrawn: Collection[str],
    remaining: RoleAddition,
) -> None:
    cluster, name = expansion.run.cluster, node.name
    expansion.run.lock.check()
    if withdrawn:
        tainted = set(remaining.roles).intersection(manifest.list_tainted_roles(node_obj))
        tainted.update(remaining.previous_taints)
        node_registration.withdraw_roles(cluster.kube, name, withdrawn, tainted)
    if remaining.needed_repair or (name in expansion.errors and name in expansion.unverified):
        return
    # While the node keeps a new role, its deployment really is unfinished.
    marks = () if remaining.roles else get_installer(cluster, node).traits.progress_annotations
    node_registration.release_from_deployment(cluster.kube, name, marks)
    stays_cordoned = cordon.has_failed_pod_test(node_obj) or termination.is_terminating(node_obj)
    if cordon.has_claimed_cordon(node_obj) and not stays_cordoned:
        node_registration.uncordon(cluster.kube, name)


def _record_remaining(run: RunContext, name: str, remaining: RoleAddition) -> None:
    if remaining.roles:
        run.journal.record_role_addition(name, remaining)
    elif remaining.needed_repair:
        run.journal.update(name, role_addition=None)
    else:
        run.journal.update(name, role_addition=None, unfinished=None)

"""Add roles to a deployed node, and take them back if that fails."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.members import format_peer_url
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health, manifest, role_files, roles, termination
from metalk8s_expand.cluster.nodes.cordon import (
    has_claimed_cordon,
    has_failed_pod_test,
    is_cordoned_by_deployment,
)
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


def label_node(expansion: Expansion, node: NodeSpec) -> None:
    """Record the roles to add, and then update the Node to match its declaration."""
    run = expansion.run
    change = expansion.plans[node.name].role_change
    node_obj = run.cluster.kube.node(node.name)
    if node_obj is None:
        raise ConflictError(
            "cannot add the roles: its Node was deleted during the run",
            code="node-deleted",
            hint=Hint("to add it again: ", node.command(plan=expansion.options.plan)),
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
    addition = run.journal.record.get(name).role_addition
    assert addition is not None
    run.journal.record_role_addition(name, replace(addition, is_verified=True))


def forget_verified(run: RunContext, plan: Plan) -> None:
    """Drop the verified additions of the plan's nodes, whose command has now succeeded."""
    for name in plan.deploying.union(plan.verified_roles):
        addition = run.journal.record.get(name).role_addition
        if addition and addition.is_verified:
            run.journal.update(name, role_addition=None)


# Take back the roles of an unfinished addition that the node does not serve.
#
# A role that it serves stays, because only a removal can safely stop a voter or an API server.


def find_served_roles(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject, candidates: Collection[str]
) -> list[str]:
    """Return those of these roles for which the cluster relies, or may rely, on the node."""
    served = []
    is_labeled = roles.MASTER in roles.parse_roles(get_labels(node_obj))
    if (
        roles.MASTER in candidates
        and is_labeled
        and verification.serves_as_master(cluster, node_obj)
    ):
        served.append(roles.MASTER)
    if roles.ETCD in candidates and _may_have_voter(cluster, node):
        served.append(roles.ETCD)
    return served


def _find_selected_roles(
    cluster: ClusterContext, node: NodeSpec, node_obj: NodeObject, candidates: Collection[str]
) -> list[str]:
    """Return the roles whose labels have attracted Pods, which a rollback may not evict."""
    pods = select_pods_to_evict(cluster.kube.list_cached_pods(node.name)) if candidates else []

    def is_selected(role: str) -> bool:
        keys = roles.format_label_keys([role])
        changes = [manifest.Change(f"metadata.labels[{key}]", "", None) for key in keys]
        return bool(SchedulingChange.create(node, node_obj, changes).find_displaced(lambda _: pods))

    return list(filter(is_selected, candidates))


def _may_have_voter(cluster: ClusterContext, node: NodeSpec) -> bool:
    members = cluster.list_members()
    peer_url = format_peer_url(node.address)
    return not members or any(
        voter.name == node.name or peer_url in voter.peer_urls
        for voter in quorum.list_voters(members)
    )


def revert_roles(expansion: Expansion, node: NodeSpec) -> Task[Text]:
    """The step that takes back half-added roles which the declaration no longer has."""
    notes: list[Text] = []
    reverted = expansion.plans[node.name].role_change.reverted
    yield from withdraw_roles(expansion, node, reverted, notes)
    return join_hints(notes)


def withdraw_roles(
    expansion: Expansion,
    node: NodeSpec,
    candidates: Collection[str],
    notes: list[Text],
    is_host_idle: bool = True,
) -> Task[None]:
    """Take back those of these roles that the node does not serve, and put it back in service.

    Each change is appended to ``notes``, so that it survives a later failure. The roles stay in the
    journal until their static Pods are gone, which has to wait unless ``is_host_idle``.
    """
    run = expansion.run
    wait = Wait("the new roles to be taken back", API_TIMEOUT_S, hint=RETRY_HINT)
    node_obj = yield from retry(wait, partial(run.cluster.kube.node, node.name), run.clock)
    addition = get_unverified_addition(run, node_obj) if node_obj else None
    if node_obj is None or addition is None:
        return
    candidates = [role for role in addition.roles if role in candidates]
    # The learner goes first, so that it cannot become a voter after the decision.
    has_learner = roles.ETCD in candidates and not _remove_learner(run, node, notes)
    find_served = partial(find_served_roles, run.cluster, node, node_obj, candidates)
    served = yield from retry(wait, find_served, run.clock)
    others = roles.subtract_core_roles(candidates, served)
    find_selected = partial(_find_selected_roles, run.cluster, node, node_obj, others)
    served += yield from retry(wait, find_selected, run.clock)
    withdrawn = roles.subtract_core_roles(
        candidates, [*served, roles.ETCD] if has_learner else served
    )
    remaining = replace(addition, roles=roles.subtract_core_roles(addition.roles, withdrawn))

    yield from retry(
        wait, partial(_restore_node, expansion, node, node_obj, withdrawn, remaining), run.clock
    )
    was_due = UNLIST_MASTER in run.journal.record.get(node.name).deferred
    is_due = was_due or roles.MASTER in withdrawn
    run.journal.update(node.name, deferred=(UNLIST_MASTER,) if is_due else ())
    if withdrawn:
        notes.append(f"its labels and taints for {', '.join(withdrawn)} were taken back")
    if served:
        notes.append(
            Hint(
                f"it keeps {', '.join(served)}, which it already serves; to finish: ",
                node.command(redeploy=True, plan=expansion.options.plan),
            )
        )
    if is_host_idle:
        notes += _clean_host(expansion, node, withdrawn)
        _record_remaining(run, node.name, remaining)


def _remove_learner(run: RunContext, node: NodeSpec, notes: list[Text]) -> bool:
    """Remove the node's etcd learner, if it has one. Return False if it may remain."""
    try:
        learner = Learner(run, node.name, format_peer_url(node.address))
        if outcome := learner.remove("the node has not taken on the role"):
            notes.append(outcome)
    except (QuorumError, UnreachableError) as error:
        notes.append(f"it keeps etcd, because it may still have a learner: {error.message}")
        return False
    return True


def _restore_node(
    expansion: Expansion,
    node: NodeSpec,
    node_obj: NodeObject,
    withdrawn: Collection[str],
    remaining: RoleAddition,
) -> None:
    run = expansion.run
    kube = run.cluster.kube
    run.lock.check()
    if withdrawn:
        tainted = set(remaining.roles).intersection(manifest.list_tainted_roles(node_obj))
        tainted.update(remaining.previous_taints)
        node_registration.withdraw_roles(kube, node.name, withdrawn, tainted)
    failed_verification = node.name in expansion.errors and node.name in expansion.unverified
    if not (remaining.needed_repair or failed_verification):
        # While the node keeps a new role, its deployment really is unfinished.
        traits = get_installer(run.cluster, node).traits
        annotations = () if remaining.roles else traits.progress_annotations
        node_registration.release_from_deployment(kube, node.name, annotations)
        stays_cordoned = has_failed_pod_test(node_obj) or termination.is_terminating(node_obj)
        if has_claimed_cordon(node_obj) and not stays_cordoned:
            node_registration.uncordon(kube, node.name)


def _clean_host(expansion: Expansion, node: NodeSpec, withdrawn: Collection[str]) -> list[Text]:
    run = expansion.run
    if roles.MASTER in withdrawn:
        run.lock.check()
        with run.keep_alive():
            role_files.remove_static_pods(run.cluster.minions(), node.name, [roles.MASTER])
    if roles.ETCD in withdrawn:
        get_installer(run.cluster, node).clear_stale_etcd(run, expansion.settings, node, None)
    with_pods = ", ".join(role for role in withdrawn if role in health.STATIC_PODS)
    note = f"its host has no static Pods for {with_pods}, but keeps any keys and data that it got"
    return [note] if with_pods else []


def _record_remaining(run: RunContext, name: str, remaining: RoleAddition) -> None:
    if remaining.roles:
        run.journal.record_role_addition(name, remaining)
        return
    run.journal.update(name, role_addition=None)
    if not remaining.needed_repair:
        run.journal.update(name, unfinished=None)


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

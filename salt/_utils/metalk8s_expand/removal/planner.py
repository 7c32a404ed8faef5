"""Plan a removal from the current state of the cluster, and predict what would stop it."""

from __future__ import annotations

from dataclasses import replace

from metalk8s_expand.clients.clock import Clock, Pending, Wait, poll_until
from metalk8s_expand.cluster import running_operations
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import LockedError
from metalk8s_expand.nodes import roles
from metalk8s_expand.removal import discovery
from metalk8s_expand.removal.blockers import Blocker, BlockerCode
from metalk8s_expand.removal.drain.steps import predict_blocked_pods
from metalk8s_expand.removal.inventory import NodeInventory
from metalk8s_expand.removal.plan import RemovalOptions, RemovalPlan
from metalk8s_expand.removal.plan_builder import build_removal_plan
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.journal_reader import describe_current_run, read_journal
from metalk8s_expand.runs.steps import StepName

# How often, and how far apart, etcd is read before a missing quorum refuses the removal.
QUORUM_ATTEMPTS = 4
QUORUM_RETRY_S = 2.0
# The limit for all those reads together. One read of a cluster that responds takes seconds.
DISCOVERY_S = 900.0


def discover_and_plan(
    cluster: ClusterContext, settings: Settings, name: str, options: RemovalOptions, clock: Clock
) -> tuple[NodeInventory, RemovalPlan]:
    """Return the inventory and the plan; an etcd election at this moment is no reason to refuse."""
    inventory = discovery.discover_node(cluster, settings, name, clock)
    attempts = 0

    def attempt() -> RemovalPlan | Pending:
        nonlocal attempts, inventory
        if attempts:
            inventory = discovery.refresh_control_plane(cluster, inventory)
        attempts += 1
        plan = build_removal_plan(inventory, options)
        lacks_quorum = any(blocker.code is BlockerCode.QUORUM for blocker in plan.refused)
        if lacks_quorum and attempts < QUORUM_ATTEMPTS:
            return Pending(("etcd has no healthy quorum at the moment",))
        return plan

    wait = Wait("etcd to be healthy", DISCOVERY_S, interval=QUORUM_RETRY_S, node=name)
    plan = poll_until(wait, attempt, clock)
    return inventory, plan


def preview(
    cluster: ClusterContext, settings: Settings, node: str, options: RemovalOptions, clock: Clock
) -> RemovalPlan:
    """Return the plan with everything that would stop the removal now. Nothing is changed."""
    inventory, plan = discover_and_plan(cluster, settings, node, options, clock)
    operations = running_operations.list_operations(
        cluster, _find_harmless_jobs(cluster, plan, clock)
    )
    if operations:
        text = f"{'; '.join(operations)}: {running_operations.HINT}"
        blocker = Blocker(BlockerCode.OTHER_OPERATION, text, LockedError)
        return replace(plan, steps=(), refused=(blocker, *plan.refused))
    if not plan.has(StepName.DRAIN):
        return plan
    timeout_s = options.drain_timeout_s
    blocked = predict_blocked_pods(cluster.kube, inventory, timeout_s, clock)
    return replace(plan, blocked_pods=tuple(blocked))


def _find_harmless_jobs(cluster: ClusterContext, plan: RemovalPlan, clock: Clock) -> set[str]:
    """Return the jobs of our own runs that would not prevent this removal."""
    kube = cluster.kube
    record = read_journal(kube)
    if record is None:
        return set()
    # The jobs of an active run have ended by the time the removal gets the lock.
    current = describe_current_run(kube, cluster.leases(), clock.now())
    if (current and current["alive"]) or roles.ETCD not in plan.roles:
        return record.jobs
    others = orphaned_jobs.select_etcd_nodes(kube, record.nodes.keys() - {plan.name})
    return record.jobs - {record.nodes[name].job for name in others}

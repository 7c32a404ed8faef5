"""The steps of a removal, apart from the drain and leaving the registry.

A drain may take minutes, so the plan is out of date by the time the destructive steps run. Each
step therefore reads the current state, checks its preconditions again, and returns what it has
done. A lost reply of etcd proves nothing, so the member list is read until it shows the change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from metalk8s_expand.clients.clock import Pending, Wait, retry_until, wait_until
from metalk8s_expand.clients.kubernetes.metadata import get_uid
from metalk8s_expand.cluster import former_hosts, running_operations
from metalk8s_expand.errors import (
    ConflictError,
    DeployError,
    ExpandError,
    PreflightError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import Member
from metalk8s_expand.nodes import roles, termination
from metalk8s_expand.nodes.heartbeats import read_renewal
from metalk8s_expand.registration.ownership_store import delete_record
from metalk8s_expand.removal import discovery, host_reset
from metalk8s_expand.removal.blockers import find_guard_blockers
from metalk8s_expand.removal.drain.steps import cordon_node, drain_node
from metalk8s_expand.removal.operation import NOTHING_TO_DO, Removal
from metalk8s_expand.runs.steps import Step, StepName

# The longest time that a blocking call to the host may hold the lock.
CALL_S = 400.0
GUARD_S = 30.0
DELETE_S = 20.0
# The longest time for another member of etcd to lead, and for the removal of the member.
MOVE_S = 30.0
REMOVE_S = 60.0
ETCD_LOG = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes"


def select_steps_to_run(removal: Removal, all_steps: Sequence[Step]) -> Iterator[Step]:
    """Yield the planned steps, and a step for each object that has appeared since the plan.

    The caller must run each step before it requests the next one.
    """
    if removal.plan.empty:
        return
    cluster = removal.run.cluster
    has_etcd_role = roles.ETCD in removal.plan.roles
    exists_now: dict[str, Callable[[], object]] = {
        StepName.MEMBER: lambda: has_etcd_role and _read_member(removal),
        StepName.KEY: lambda: cluster.keys().public_key(removal.name),
        StepName.NODE: lambda: cluster.kube.node(removal.name),
    }
    for step in all_steps:
        if removal.plan.has(step.name) or (step.name in exists_now and exists_now[step.name]()):
            yield step


def guard_cluster(removal: Removal) -> str:
    """Check that the cluster works without the node; a single bad answer decides nothing."""
    wait = Wait(
        "the rest of the cluster to work without it",
        GUARD_S,
        node=removal.name,
        hint="repair the other nodes first",
        error=QuorumError,
    )

    def attempt() -> bool | Pending:
        removal.run.ensure_not_stopped()
        inventory = discovery.refresh_control_plane(removal.run.cluster, removal.inventory)
        problems = [blocker.text for blocker in find_guard_blockers(inventory)]
        return Pending(problems) if problems else True

    retry_until(wait, attempt, removal.run.clock)
    return "the rest of the cluster works without it"


def transfer_leadership(removal: Removal) -> str:
    """Transfer etcd leadership to the most current other voter, so that no election is necessary.

    Raises QuorumError when no other voter can lead.
    """
    etcd = removal.etcd()
    moved = False

    def attempt() -> bool | Pending:
        nonlocal moved
        members = etcd.members()
        own = removal.member(members)
        leader = etcd.leader()
        if own is None or (leader and leader != own.id):
            return True
        if not leader:
            return Pending(("no member leads at the moment",))
        voters = quorum.list_healthy_voters(members)
        others = [other for other in voters if other.id != own.id and other.name]
        if not others:
            return Pending(("no other voter is healthy",))
        removal.run.lock.check()
        moved = True
        etcd.move_leader(own.id, max(others, key=lambda other: other.raft_index or 0).id)
        return Pending(("etcd does not report another leader yet",))

    wait = _etcd_wait(removal, "another etcd member to lead", MOVE_S)
    retry_until(wait, attempt, removal.run.clock)
    return "another member leads" if moved else NOTHING_TO_DO


def stop_api_server(removal: Removal) -> str:
    """Stop the node's API server, unless the removal of its etcd member is bound to fail."""
    if removal.plan.has(StepName.MEMBER):
        _save_snapshot(removal)
    guard_cluster(removal)
    _ensure_undisturbed(removal)
    return _change_host(removal, host_reset.WITHDRAW)


def remove_member(removal: Removal) -> str:
    """Remove the node's etcd member. Raises QuorumError when the others could not work alone."""
    if _read_member(removal) is None:
        return NOTHING_TO_DO
    _save_snapshot(removal)
    _ensure_undisturbed(removal)
    etcd = removal.etcd()

    def attempt() -> bool | Pending:
        members = etcd.members()
        own = removal.member(members)
        if own is None:
            return True
        problems = quorum.find_remove_problems(members, own.id)
        if problems:
            return Pending(problems)
        if etcd.leader() == own.id:
            # It has won an election since the plan was made.
            transfer_leadership(removal)
            return Pending(("its member was the leader",))
        removal.run.lock.check()
        etcd.remove(own.id)
        return Pending(("etcd still lists the removed member",))

    wait = _etcd_wait(removal, f"the etcd cluster to let {removal.name} go", REMOVE_S)
    retry_until(wait, attempt, removal.run.clock)
    with suppress(ExpandError):
        voters = len(quorum.list_voters(etcd.members()))
        removal.notes.append(
            f"etcd has {voters} voters now, and needs {quorum.compute_quorum(voters)} of them"
        )
    return "removed"


def retire_host(removal: Removal) -> str:
    """Reset everything on the host.

    The master forgets the key before the host does: a key without a host would look like that of
    another host to the ``expand`` that follows an interrupted removal.
    """
    # If the Node was uncordoned after the drain, it may have received Pods again.
    if cordon_node(removal) != NOTHING_TO_DO:
        drain_node(removal)
    if roles.ETCD in removal.plan.roles:
        _ensure_no_member(removal)
    _ensure_undisturbed(removal)
    removal.run.cluster.keys().delete(removal.name)
    return _change_host(removal, host_reset.RETIRE)


def delete_minion_key(removal: Removal) -> str:
    """Delete the minion key; a minion that starts again then shows an unknown key."""
    _ensure_undisturbed(removal)
    master_keys = removal.run.cluster.keys()
    deleted = master_keys.delete(removal.name)
    if master_keys.public_key(removal.name) is not None:
        raise ConflictError(
            "the key of its minion still exists after its deletion",
            node=removal.name,
            hint="find out whether a minion of this name still runs: salt-key --print "
            + removal.name,
        )
    return "deleted" if deleted else NOTHING_TO_DO


def delete_node(removal: Removal) -> str:
    """Delete the ownership record, then the Node: without the Node no run would find the record."""
    kube = removal.run.cluster.kube
    name = removal.name
    _ensure_undisturbed(removal)
    if removal.plan.given_up and removal.inventory.contact:
        former_hosts.remember(removal.run.cluster.opts, removal.inventory.contact)
    delete_record(kube, name)
    node_obj = kube.node(name)
    if node_obj is None:
        return NOTHING_TO_DO
    uid = get_uid(node_obj)
    removal.run.lock.check()
    kube.delete_node(name, uid)
    _wait_for_deletion(removal, uid)
    return "deleted"


def _ensure_undisturbed(removal: Removal) -> None:
    """Raise if the lock is lost, another operation has started, or a dead node has come back."""
    run = removal.run
    run.lock.check()
    # MetalK8s's user interface and upgrade script do not know our lock.
    running_operations.ensure_none(run.cluster, run.earlier_jobs, "the removal has stopped")
    if removal.inventory.is_identified:
        return
    wait = Wait("the Lease of its kubelet", GUARD_S, node=removal.name, error=UnreachableError)
    renewal = retry_until(wait, lambda: read_renewal(run.cluster.kube, removal.name), run.clock)
    if renewal and renewal != removal.inventory.last_renewal:
        raise ConflictError(
            "its kubelet has started to renew its Lease again, so its host is not off",
            node=removal.name,
            hint=f"drain the node and wipe its host: {removal.plan.command(force=False)}",
        )


def _ensure_no_member(removal: Removal) -> None:
    """Raise QuorumError if etcd may still count on the data that the reset is about to wipe."""
    known_ids = {item.id for item in removal.inventory.members}

    def attempt() -> bool | Pending:
        inventory = discovery.refresh_control_plane(removal.run.cluster, removal.inventory)
        members = [inventory.member] if inventory.member else []
        # A new member that has not started has no name, and perhaps an unexpected address.
        members += [item for item in inventory.unclaimed if item.id not in known_ids]
        problems = [f"etcd has the member {item.title}" for item in members]
        return Pending(problems) if problems else True

    wait = Wait(
        "etcd to stop counting on the host",
        GUARD_S,
        node=removal.name,
        hint="the host was not wiped; run the same command again",
        log=ETCD_LOG,
        error=QuorumError,
    )
    retry_until(wait, attempt, removal.run.clock)


def _read_member(removal: Removal) -> Member | None:
    wait = _etcd_wait(removal, "an etcd member to answer", GUARD_S)
    members = retry_until(wait, lambda: removal.etcd().members(), removal.run.clock)
    return removal.member(members)


def _save_snapshot(removal: Removal) -> None:
    """Take the run's etcd snapshot, unless an earlier step has taken it."""
    if removal.snapshot is not None:
        return
    try:
        removal.snapshot = removal.run.save_etcd(removal.settings)
    except PreflightError as error:
        # The exit code of PreflightError promises that nothing was changed.
        raise DeployError(error.message, node=removal.name, hint=error.hint) from error


def _etcd_wait(removal: Removal, what: str, timeout: float) -> Wait:
    return Wait(
        what,
        timeout,
        interval=0.3,
        node=removal.name,
        hint="make every other etcd member healthy, then run the same command again",
        log=ETCD_LOG,
        error=QuorumError,
    )


def _wait_for_deletion(removal: Removal, uid: str) -> None:
    name = removal.name

    def problems() -> list[str]:
        node_obj = removal.run.cluster.kube.node(name)
        if node_obj is None or get_uid(node_obj) != uid:
            return []
        return [termination.describe(node_obj)]

    wait = Wait(
        "the Node to be gone",
        DELETE_S,
        node=name,
        hint=(
            "check the controller that owns the finalizers, and run the same command again. If"
            " that controller no longer exists:"
            f" kubectl patch node {name} {termination.CLEAR_FINALIZERS}"
        ),
    )
    wait_until(wait, problems, removal.run.clock)


def _change_host(removal: Removal, mode: str) -> str:
    run = removal.run
    contact = removal.inventory.contact
    assert contact is not None, "only a host that has answered gets a step that changes it"
    with run.lock.renewing(CALL_S):
        changes, left = host_reset.apply_action(
            run.cluster, removal.settings, contact, mode, run.lock.epoch
        )
    removal.notes += [f"left on the host of {removal.name}: {item}" for item in left]
    return "; ".join(changes) or NOTHING_TO_DO

"""The work of each step of a removal: the functions have the names of the steps.

Each compares the current state with the desired one, changes it, and returns what it has done. A
lost reply of etcd proves nothing, so the member list is read again until it shows the change.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from metalk8s_expand.clients.clock import (
    Pending,
    Wait,
    current_problems,
    poll_until,
    retry_until,
    wait_until,
)
from metalk8s_expand.clients.etcd.api import Etcd
from metalk8s_expand.clients.kubernetes import evictions
from metalk8s_expand.clients.kubernetes.evictions import Eviction
from metalk8s_expand.clients.kubernetes.objects import JsonObject
from metalk8s_expand.clients.salt import minions
from metalk8s_expand.cluster import node_registration
from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.node import drain_rules, health, manifest, roles
from metalk8s_expand.domain.node.inventory import NodeInventory
from metalk8s_expand.domain.quorum import Member
from metalk8s_expand.domain.removal_plan import RemovalOptions, RemovalPlan
from metalk8s_expand.domain.steps import DRAIN
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    ExpandError,
    QuorumError,
    UnreachableError,
)
from metalk8s_expand.removal import discovery, host_reset
from metalk8s_expand.runs.context import Operation

# The longest time that a blocking call to the host may hold the lock.
CALL_S = 400.0
GUARD_S, DELETE_S = 30.0, 20.0
# The longest time for another member of etcd to lead, and for the removal of the member.
MOVE_S, REMOVE_S = 30.0, 60.0
ETCD_LOG = "/var/log/pods/kube-system_etcd-*/etcd/*.log on the control-plane nodes"
DRAIN_INTERVAL_S = 1.0
# A controller detaches a volume within seconds after its Pod has ended. A volume of a DaemonSet
# stays attached as long as its Node exists.
DETACH_S = 90.0
NOTHING = "already done"


class PodsRefusedError(ConflictError):
    """A retry is useless: only the operator can accept the loss of the data that a Pod holds."""

    retry = False


@dataclass
class Removal(Operation):
    """The removal of one node. ``inventory`` is what existed of it when the run began."""

    inventory: NodeInventory = field(kw_only=True)
    options: RemovalOptions = field(kw_only=True)
    plan: RemovalPlan = field(kw_only=True)
    shown: str = ""

    @property
    def name(self) -> str:
        return self.plan.name

    def etcd(self) -> Etcd:
        """Return a client of the other members."""
        etcd = discovery.etcd_of_others(self.run.cluster, self.name)
        if etcd is None:
            raise QuorumError("no reachable etcd member is known", node=self.name)
        return etcd

    def member(self, members: Sequence[Member]) -> Member | None:
        """Return the node's own member among these."""
        return quorum.member_of(members, self.name, self.inventory.addresses)

    def show_wait(self, step: str, reason: str) -> None:
        """Show once what a step waits for, renew the lock, and heed a request to stop."""
        self.run.ensure_not_stopped()
        if reason != self.shown:
            self.shown = reason
            self.run.progress(self.name, step, reason)


def guard(removal: Removal) -> str:
    """Check the blockers again right before the changes; a single bad answer decides nothing."""
    wait = Wait(
        "the rest of the cluster to work without it",
        GUARD_S,
        node=removal.name,
        hint="repair the other nodes first",
        error=QuorumError,
    )
    cluster, name = removal.run.cluster, removal.name

    def attempt() -> bool | Pending:
        removal.run.ensure_not_stopped()
        problems = []
        is_master = roles.MASTER in removal.plan.roles
        if is_master and not discovery.other_masters(cluster.kube.nodes(), name):
            problems.append("no other API server")
        etcd = discovery.etcd_of_others(cluster, name)
        members = etcd.members() if etcd else []
        own = removal.member(members)
        problems += quorum.remove_problems(members, own.id) if own else []
        return Pending(problems) if problems else True

    retry_until(wait, attempt, removal.run.clock)
    return "the rest of the cluster works without it"


def cordon(removal: Removal) -> str:
    """Cordon the Node with the extension's mark, so that a later ``expand`` can undo it."""
    node_obj = removal.run.cluster.kube.node(removal.name)
    if node_obj is None or health.cordon_problems(node_obj):
        return NOTHING
    evictions.cordon(
        removal.run.cluster.kube, removal.name, manifest.uid(node_obj), {manifest.CORDONED: "true"}
    )
    return "cordoned"


def drain(removal: Removal) -> str:
    """Evict every Pod that has to leave, until none is left, and wait for its volumes to detach.

    No Pod is evicted twice. Raises DeadlineError with the remaining Pods and what blocks them,
    DeployError when waiting is useless, and PodsRefusedError when a Pod has appeared that may not
    be evicted.
    """
    kube, name = removal.run.cluster.kube, removal.name
    seen: set[str] = set()

    def attempt() -> bool | Pending:
        pods = drain_rules.leaving(evictions.pods_on(kube, name))
        _refuse_pods(removal, pods)
        seen.update(map(drain_rules.identity, pods))
        remaining = [_evict(removal, pod) for pod in pods]
        first = f": {remaining[0]}" if remaining else ""
        removal.show_wait(DRAIN, f"{len(pods)} of {len(seen)} Pods are left{first}")
        return Pending(remaining) if remaining else True

    wait = Wait(
        f"the Pods of {name} to move to other nodes",
        removal.options.drain_timeout_s,
        interval=DRAIN_INTERVAL_S,
        node=name,
        hint=(
            "check the disruption budgets (kubectl get poddisruptionbudgets -A) and run the same"
            " command again, or allow more with drain_timeout_s; the node stays cordoned"
        ),
    )
    retry_until(wait, attempt, removal.run.clock)
    _wait_for_volumes(removal)
    return f"{len(seen)} Pods have left"


def _refuse_pods(removal: Removal, pods: list[JsonObject]) -> None:
    """Refuse Pods that bypassed the cordon, and whose loss the operator did not accept."""
    allowed = removal.options.allowed
    waiting = [pod for pod in pods if not drain_rules.is_terminating(pod)]
    claims = [claim for pod in waiting for claim in drain_rules.claims(pod)]
    local = (
        evictions.local_claims(removal.run.cluster.kube, claims)
        if claims and not allowed.delete_local_volumes
        else frozenset()
    )
    problems = drain_rules.obstacles(waiting, allowed, local)
    if problems:
        raise PodsRefusedError(
            "there are Pods that may not be evicted",
            node=removal.name,
            problems=problems,
            hint=(
                "move it or set the option, then run the same command again; the node stays"
                " cordoned"
            ),
        )


def _evict(removal: Removal, pod: JsonObject) -> str:
    """Request the eviction of this Pod once; return why it still exists."""
    title = f"Pod {drain_rules.title(pod)}"
    if drain_rules.is_terminating(pod):
        return f"{title} is terminating since {pod['metadata']['deletionTimestamp']}"
    removal.run.lock.check()
    answer, reason = evictions.evict(removal.run.cluster.kube, pod)
    words = {
        Eviction.ACCEPTED: "is being evicted",
        Eviction.GONE: "is already deleted",
        Eviction.WAIT: f"is blocked: {reason}",
    }
    return f"{title} {words[answer]}"


def _wait_for_volumes(removal: Removal) -> None:
    """Wait, for a limited time, until no volume is attached to the Node; note those that stay."""
    run, name = removal.run, removal.name

    def attempt() -> bool | Pending:
        attached = current_problems(lambda: evictions.attachments(run.cluster.kube, name))
        if attached:
            run.ensure_not_stopped()
        return Pending(attached) if attached else True

    try:
        wait = Wait("its volumes to detach", DETACH_S, interval=DRAIN_INTERVAL_S)
        poll_until(wait, attempt, run.clock)
    except DeadlineError as error:
        attached = ", ".join(map(str, error.problems))
        removal.notes.append(
            f"volumes are still attached to {name} after {DETACH_S:.0f} s: {attached}"
        )


def leadership(removal: Removal) -> str:
    """Transfer etcd leadership to the most current other voter, so that no election is necessary.

    Raises QuorumError when no other voter can lead.
    """
    etcd, moved = removal.etcd(), False

    def attempt() -> bool | Pending:
        nonlocal moved
        members = etcd.members()
        own, leader = removal.member(members), etcd.leader()
        if own is None or (leader and leader != own.id):
            return True
        if not leader:
            return Pending(("no member leads at the moment",))
        voters = quorum.healthy_voters(members)
        others = [other for other in voters if other.id != own.id and other.name]
        if not others:
            return Pending(("no other voter is healthy",))
        removal.run.lock.check()
        moved = True
        etcd.move_leader(own.id, max(others, key=lambda other: other.raft_index or 0).id)
        return Pending(("etcd does not report another leader yet",))

    wait = _etcd_wait(removal, "another etcd member to lead", MOVE_S)
    retry_until(wait, attempt, removal.run.clock)
    return "another member leads" if moved else NOTHING


def member(removal: Removal) -> str:
    """Remove the member, after the steps that must precede it; the guard runs right before that.

    Raises QuorumError when the guard refuses.
    """
    etcd = removal.etcd()
    wait = _etcd_wait(removal, "an etcd member to answer", GUARD_S)
    if removal.member(retry_until(wait, etcd.members, removal.run.clock)) is None:
        return NOTHING
    removal.snapshot = removal.run.save_etcd(removal.settings)

    def attempt() -> bool | Pending:
        members = etcd.members()
        own = removal.member(members)
        if own is None:
            return True
        problems = quorum.remove_problems(members, own.id)
        if problems:
            return Pending(problems)
        removal.run.lock.check()
        etcd.remove(own.id)
        return Pending(("etcd still lists the removed member",))

    wait = _etcd_wait(removal, f"the etcd cluster to let {removal.name} go", REMOVE_S)
    retry_until(wait, attempt, removal.run.clock)
    with suppress(ExpandError):
        voters = len(quorum.voters(etcd.members()))
        removal.notes.append(
            f"etcd has {voters} voters now, and needs {quorum.quorum(voters)} of them"
        )
    return "removed"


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


def api_server(removal: Removal) -> str:
    return _on_host(removal, host_reset.WITHDRAW)


def retire(removal: Removal) -> str:
    """Reset everything on the host.

    The master forgets the key before the host does: a key without a host would look like that of
    another host to the ``expand`` that follows an interrupted removal.
    """
    minions.Keys(removal.run.cluster.opts).delete(removal.name)
    return _on_host(removal, host_reset.RETIRE)


def key(removal: Removal) -> str:
    """Delete the minion key; a minion that starts again then shows an unknown key."""
    master_keys = minions.Keys(removal.run.cluster.opts)
    deleted = master_keys.delete(removal.name)
    if master_keys.public_key(removal.name) is not None:
        raise ConflictError(
            "the key of its minion still exists after its deletion",
            node=removal.name,
            hint="find out whether a minion of this name still runs: salt-key --print "
            + removal.name,
        )
    return "deleted" if deleted else NOTHING


def node(removal: Removal) -> str:
    """Delete the ownership record, then the Node: without the Node no run would find the record."""
    kube, name = removal.run.cluster.kube, removal.name
    node_registration.forget_owned(kube, name)
    node_obj = kube.node(name)
    if node_obj is None:
        return NOTHING
    uid = manifest.uid(node_obj)
    removal.run.lock.check()
    kube.delete_node(name, uid)

    def problems() -> list[str]:
        there = kube.node(name)
        return ["it is still there"] if there is not None and manifest.uid(there) == uid else []

    wait = Wait(
        "the Node to be gone",
        DELETE_S,
        node=name,
        hint=(
            "find out what blocks its deletion, first its finalizers: kubectl get node --output"
            " yaml"
        ),
    )
    wait_until(wait, problems, removal.run.clock)
    return "deleted"


def _on_host(removal: Removal, mode: str) -> str:
    host = host_reset.described(removal.settings, removal.name, removal.inventory.node)
    if host is None:
        raise UnreachableError(
            "no address is known for its host",
            node=removal.name,
            hint="declare the node, or use force=True",
        )
    with removal.run.lock.renewing(CALL_S):
        changes, left = host_reset.change(
            removal.run.cluster, removal.settings, host, mode, removal.run.lock.epoch
        )
    removal.notes += [f"left on the host of {removal.name}: {item}" for item in left]
    return "; ".join(changes) or NOTHING

"""Cordon and drain a node as ``kubectl drain`` does, and predict what would block the drain."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.clients.clock import (
    Clock,
    Pending,
    Wait,
    collect_problems,
    poll_until,
    retry_until,
)
from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.clients.kubernetes.metadata import get_uid
from metalk8s_expand.clients.kubernetes.types import PodObject
from metalk8s_expand.console.names import format_first_names
from metalk8s_expand.errors import ConflictError, DeadlineError, DeployError
from metalk8s_expand.nodes import health
from metalk8s_expand.nodes.cordon import CORDON_ANNOTATION, is_cordoned
from metalk8s_expand.removal import discovery
from metalk8s_expand.removal.drain import api, blocked_pods
from metalk8s_expand.removal.drain.api import (
    compute_grace_left_s,
    evict_all,
    list_attachments,
    list_pods,
)
from metalk8s_expand.removal.drain.blocked_pods import BlockedPod, Cause
from metalk8s_expand.removal.drain.rules import (
    describe_owner,
    find_obstacles,
    format_pod_name,
    get_pod_identity,
    is_terminating,
    select_pods_to_evict,
    tolerates_cordon,
)
from metalk8s_expand.removal.inventory import NodeInventory
from metalk8s_expand.removal.kubelet_monitor import KubeletMonitor
from metalk8s_expand.removal.operation import NOTHING_TO_DO, Removal
from metalk8s_expand.runs.steps import StepName

POLL_INTERVAL_S = 1.0
# kubectl retries a rejected eviction at this interval, too.
EVICTION_RETRY_S = 5.0
# How long after its grace period a Pod may take to disappear from a Node that is not Ready.
TERMINATION_MARGIN_S = 30.0
# A controller detaches a volume within seconds after its Pod has ended. A volume of a DaemonSet
# stays attached as long as its Node exists.
DETACH_TIMEOUT_S = 90.0
RETRY_HINT = "resolve what blocks the Pods and run the same command again; the node stays cordoned"


class PodsRefusedError(ConflictError):
    """A retry is useless: only the operator can accept the loss of the data that a Pod holds."""

    retry = False


def cordon_node(removal: Removal) -> str:
    """Cordon the Node with the extension's mark, so that a later ``expand`` can undo it."""
    kube = removal.run.cluster.kube
    node = kube.node(removal.name)
    if node is None or is_cordoned(node):
        return NOTHING_TO_DO
    api.cordon(kube, removal.name, get_uid(node), {CORDON_ANNOTATION: "true"})
    return "cordoned"


def drain_node(removal: Removal) -> str:
    """Evict the node's Pods, wait until they are gone, and then for their volumes to detach.

    Raises DeadlineError with the remaining Pods and what blocks them, DeployError when waiting is
    useless, and PodsRefusedError when a Pod has appeared that may not be evicted.
    """
    progress = _Drain(removal)
    wait = Wait(
        f"the Pods of {removal.name} to move to other nodes",
        removal.options.drain_timeout_s,
        interval=POLL_INTERVAL_S,
        node=removal.name,
        hint=RETRY_HINT,
    )
    try:
        retry_until(wait, progress.advance, removal.run.clock)
    except (DeadlineError, DeployError):
        removal.blocked_pods = progress.blocked
        raise
    removal.notes += progress.describe_remaining_pods()
    # Without a kubelet nothing unmounts the volumes before the reset does.
    if not progress.abandoned:
        _wait_for_volumes(removal)
    return f"{len(progress.selected) - len(progress.abandoned)} Pods have left"


def predict_blocked_pods(
    kube: Kube, inventory: NodeInventory, timeout_s: float, clock: Clock
) -> list[BlockedPod]:
    """Return the Pods that would hold up a drain that started now. Nothing is changed."""
    pods = select_pods_to_evict(inventory.pods)
    running = [pod for pod in pods if not is_terminating(pod)]
    results = evict_all(kube, running, dry_run=True)
    rejected = [
        blocked_pods.explain_rejection(pod, result.status, result.message)
        for pod, result in zip(running, results, strict=True)
        # 404 means that the Pod has disappeared since it was listed.
        if not result.accepted and result.status != 404
    ]
    rejected_titles = {item.pod for item in rejected}
    evictable = [pod for pod in pods if format_pod_name(pod) not in rejected_titles]
    predictions = (_predict_termination(pod, timeout_s, clock.now()) for pod in evictable)
    slow = list(filter(None, predictions))
    # The drain does not wait for a dead kubelet, nor beyond the grace period on a broken node.
    if not slow or not KubeletMonitor(kube, inventory.name, clock).wait_for_renewal():
        return rejected
    if health.find_ready_problems(inventory.node or {}):
        slow = [item for item in slow if item.cause is Cause.GRACE_PERIOD]
    return [*rejected, *slow]


def _predict_termination(pod: PodObject, timeout_s: float, now: float) -> BlockedPod | None:
    if not is_terminating(pod):
        return blocked_pods.predict_slow_termination(pod, timeout_s)
    grace_left_s = compute_grace_left_s(pod, now)
    blocked = blocked_pods.explain_termination(pod, grace_left_s)
    leaves_in_time = blocked.cause is Cause.GRACE_PERIOD and grace_left_s <= timeout_s
    return None if leaves_in_time else blocked


class _Drain:
    """The progress of one drain. Pods are tracked by UID, because a replacement may reuse a name.

    Like kubectl, the drain evicts the Pods that it finds after the cordon and ignores replacements
    that tolerate the cordon, which would come back forever. Unlike kubectl, it selects Pods a
    second time, because the scheduler may have bound one just before it saw the cordon.
    """

    def __init__(self, removal: Removal) -> None:
        self._removal = removal
        self._kube = removal.run.cluster.kube
        self._clock = removal.run.clock
        self._kubelet = KubeletMonitor(self._kube, removal.name, self._clock)
        self._selections_left = 2
        self._next_eviction = self._clock.monotonic()
        self._deadline = self._clock.monotonic() + removal.options.drain_timeout_s
        self._rejections: dict[str, BlockedPod] = {}
        self._pods: list[PodObject] = []
        # The Pods to evict, by UID.
        self.selected: dict[str, PodObject] = {}
        # The UIDs of terminating Pods that the kubelet cannot stop. The reset of the host will.
        self.abandoned: set[str] = set()
        self.blocked: list[BlockedPod] = []

    def advance(self) -> bool | Pending:
        """Do what is possible now; return True once no selected Pod is left."""
        self._removal.run.ensure_not_stopped()
        self._list_pods()
        self._abandon_unstoppable_pods()
        while self._selections_left and not self._pending_pods():
            self._select_new_pods()
            if self._selections_left and not self._pending_pods():
                # The node is empty. Give a binding that is under way the time to arrive.
                self._clock.sleep(POLL_INTERVAL_S)
                self._list_pods()
        pending = self._pending_pods()
        if not pending:
            return True
        self._evict_if_due([pod for pod in pending if not is_terminating(pod)])
        self.blocked = [blocked for pod in pending if (blocked := self._explain(pod))]
        self._show_progress(len(pending))
        problems = [f"{item}. To resolve it, {item.hint}" for item in self.blocked]
        overlapping = [item for item in self.blocked if item.cause is Cause.OVERLAPPING_BUDGETS]
        if len(overlapping) == len(pending):
            raise DeployError(
                "the remaining Pods can never be evicted",
                node=self._removal.name,
                problems=problems,
                hint=RETRY_HINT,
            )
        return Pending(problems)

    def describe_remaining_pods(self) -> list[str]:
        """Return notes about the Pods that the drain leaves to the reset of the host."""
        name = self._removal.name
        notes = []
        if self.abandoned:
            titles = sorted(format_pod_name(self.selected[uid]) for uid in self.abandoned)
            notes.append(
                f"the kubelet of {name} could not stop these Pods, so they were left to the reset"
                f" of the host: {format_first_names(titles)}"
            )
        returned = [pod for pod in self._pods if get_pod_identity(pod) not in self.selected]
        if returned:
            owners = sorted({describe_owner(pod) for pod in returned})
            notes.append(
                f"Pods came back to {name} despite the cordon, and stop with its host:"
                f" {format_first_names(owners)}; check their tolerations and nodeName"
            )
        return notes

    def _list_pods(self) -> None:
        self._pods = select_pods_to_evict(list_pods(self._kube, self._removal.name))

    def _pending_pods(self) -> list[PodObject]:
        awaited = self.selected.keys() - self.abandoned
        return [pod for pod in self._pods if get_pod_identity(pod) in awaited]

    def _select_new_pods(self) -> None:
        """Select new Pods, except replacements that tolerate the cordon. Check the data guards."""
        evicted_owners = {describe_owner(pod) for pod in self.selected.values()}

        def has_come_back(pod: PodObject) -> bool:
            is_replacement = describe_owner(pod) in evicted_owners
            return is_replacement and tolerates_cordon(pod)

        new_pods = [
            pod
            for pod in self._pods
            if get_pod_identity(pod) not in self.selected and not has_come_back(pod)
        ]
        _ensure_evictable(self._removal, new_pods)
        self.selected.update({get_pod_identity(pod): pod for pod in new_pods})
        self._selections_left -= 1
        self._next_eviction = self._clock.monotonic()

    def _abandon_unstoppable_pods(self) -> None:
        """Stop waiting for Pods whose termination a broken node will never confirm."""
        terminating = list(filter(is_terminating, self._pending_pods()))
        if not terminating:
            return
        if self._kubelet.is_dead():
            self.abandoned.update(map(get_pod_identity, terminating))
            return
        overdue = [
            pod
            for pod in terminating
            if compute_grace_left_s(pod, self._clock.now()) < -TERMINATION_MARGIN_S
        ]
        # The kubelet lives, but its container runtime may not.
        if overdue and health.find_ready_problems(self._kube.node(self._removal.name) or {}):
            self.abandoned.update(map(get_pod_identity, overdue))

    def _evict_if_due(self, pods: Sequence[PodObject]) -> None:
        if not pods or self._clock.monotonic() < self._next_eviction:
            return
        results = evict_all(self._kube, pods, may_continue=self._may_evict)
        self._next_eviction = self._clock.monotonic() + EVICTION_RETRY_S
        for pod, result in zip(pods, results, strict=True):
            uid = get_pod_identity(pod)
            if result.accepted:
                self._rejections.pop(uid, None)
            # A request that the timeout has cut short says less than an earlier response.
            elif result is not api.UNFINISHED or uid not in self._rejections:
                blocked = blocked_pods.explain_rejection(pod, result.status, result.message)
                self._rejections[uid] = blocked

    def _may_evict(self) -> bool:
        """Return whether there is time left. Raise after a stop request or the loss of the lock."""
        self._removal.run.lock.check()
        self._removal.run.ensure_not_stopped()
        return self._clock.monotonic() < self._deadline

    def _explain(self, pod: PodObject) -> BlockedPod | None:
        """Return why a Pod is still there, or None if its eviction has just been accepted."""
        if not is_terminating(pod):
            return self._rejections.get(get_pod_identity(pod))
        grace_left_s = compute_grace_left_s(pod, self._clock.now())
        return blocked_pods.explain_termination(pod, grace_left_s)

    def _show_progress(self, pending_count: int) -> None:
        text = f"{pending_count} of {len(self.selected)} Pods are left"
        # A Pod within its grace period is normal, and its countdown would flood the log.
        unusual = [item for item in self.blocked if item.cause is not Cause.GRACE_PERIOD]
        self._removal.show_wait(StepName.DRAIN, f"{text}: {unusual[0]}" if unusual else text)


def _ensure_evictable(removal: Removal, pods: Sequence[PodObject]) -> None:
    """Raise PodsRefusedError for Pods whose loss the operator has not accepted."""
    allowed = removal.options.allowed
    local_claims = discovery.find_local_claims(removal.run.cluster.kube, removal.name, pods)
    obstacles = find_obstacles(pods, allowed, local_claims)
    if obstacles:
        options = dict.fromkeys((obstacle.option for obstacle in obstacles), True)
        raise PodsRefusedError(
            "there are Pods that may not be evicted",
            node=removal.name,
            problems=list(map(str, obstacles)),
            hint=(
                "the node stays cordoned; move them and run the same command again, or accept"
                f" their loss: {removal.plan.command(**options)}"
            ),
        )


def _wait_for_volumes(removal: Removal) -> None:
    """Wait, for a limited time, until no volume is attached to the Node; note those that stay."""
    run = removal.run

    def attempt() -> bool | Pending:
        attached = collect_problems(lambda: list_attachments(run.cluster.kube, removal.name))
        if attached:
            run.ensure_not_stopped()
        return Pending(attached) if attached else True

    try:
        wait = Wait("its volumes to detach", DETACH_TIMEOUT_S, interval=POLL_INTERVAL_S)
        poll_until(wait, attempt, run.clock)
    except DeadlineError as error:
        attached = ", ".join(map(str, error.problems))
        removal.notes.append(
            f"volumes are still attached to {removal.name} after {DETACH_TIMEOUT_S:.0f} s:"
            f" {attached}"
        )

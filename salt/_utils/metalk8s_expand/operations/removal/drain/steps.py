"""Cordon and drain a node as ``kubectl drain`` does, and predict what would block the drain."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing
from functools import cache, partial

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import CORDON_ANNOTATION, is_cordoned
from metalk8s_expand.cluster.nodes.drain_rules import (
    describe_owner,
    find_obstacles,
    format_pod_name,
    get_pod_identity,
    select_daemon_set_pods,
    select_pods_to_evict,
    tolerates_cordon,
)
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import blocked_pods
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause, compute_grace_left_s
from metalk8s_expand.cluster.workloads.dns import DnsDecision
from metalk8s_expand.cluster.workloads.eviction import UNFINISHED, EvictionResult, Evictions
from metalk8s_expand.cluster.workloads.owners import find_owner
from metalk8s_expand.operations.removal.drain import api
from metalk8s_expand.operations.removal.drain.api import list_pods
from metalk8s_expand.operations.removal.kubelet_monitor import KubeletMonitor
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.operations.removal.planning.inventory import NodeInventory
from metalk8s_expand.operations.removal.planning.storage import find_local_claims
from metalk8s_expand.platform.clock import Clock, Pending, Task, Wait, collect_problems, poll, retry
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.errors import ConflictError, DeadlineError, DeployError
from metalk8s_expand.platform.hints import Hint, join_hints
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_uid
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import GENERAL_CODE, Problem, label_with_node, to_problem
from metalk8s_expand.runs.output.step_messages import NOTHING_TO_DO
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName
from metalk8s_expand.runs.workloads import announce_stuck_workloads, watch_workloads

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
# kubectl retries a rejected eviction at this interval, too.
EVICTION_RETRY_INTERVAL_S = 5.0
# How long a drain blocks on its evictions. After that it polls them, so that other drains go on.
MAX_EVICTION_BLOCK_S = 0.5
# How long after its grace period a Pod may take to disappear from a Node that is not Ready.
TERMINATION_MARGIN_S = 30.0
# A controller detaches a volume within seconds after its Pod has exited. A volume of a DaemonSet
# stays attached as long as its Node exists.
DETACH_TIMEOUT_S = 90.0
# Garbage collection would soon do the same, so a slow webhook is not worth waiting for.
FORCED_EVICTION_TIMEOUT_S = 10.0
RETRY_HINT = "resolve what blocks the Pods and run the same command again; the node stays cordoned"


# The name is public: it is the value of ``error.type`` in JSON output.
class PodsRefusedError(ConflictError):
    """Evicting a Pod would lose data. Retrying does not help: the operator must accept the loss."""

    retry = False


def cordon_node(removal: Removal) -> str:
    """Cordon the Node, and return a summary for the report.

    An annotation records that this extension set the cordon, so that the ``expand`` command may
    uncordon the Node if it is added again. A Node that is already cordoned is left unchanged.
    """
    kube = removal.run.cluster.kube
    node = kube.node(removal.name)
    if node is None or is_cordoned(node):
        return NOTHING_TO_DO
    api.cordon(kube, removal.name, get_uid(node), {CORDON_ANNOTATION: "true"})
    return "cordoned"


def drain_node(removal: Removal) -> Task[str]:
    """Evict the node's Pods, wait until they are gone, and then for their volumes to detach.

    Return a summary for the report. Raises DeadlineError on a timeout, with the remaining Pods and
    what blocks them. Raises DeployError if overlapping disruption budgets make all remaining
    evictions impossible, and PodsRefusedError if a Pod has appeared whose loss the
    operator has not accepted.
    """
    drain = _Drain(removal)
    wait = Wait(
        f"the Pods of {removal.name} to move to other nodes",
        removal.options.drain_timeout_s,
        interval=POLL_INTERVAL_S,
        node=removal.name,
        hint=RETRY_HINT,
        code="drain-timeout",
    )
    try:
        while not (yield from retry(wait, drain.advance, removal.run.clock)):
            # The node is empty. Wait briefly, in case the scheduler is binding a Pod right now.
            yield POLL_INTERVAL_S
    except (DeadlineError, DeployError):
        removal.blocked_pods = drain.blocked
        raise
    finally:
        drain.stop_evicting()
    removal.batch.notes += drain.describe_remaining_pods()
    removal.undrained_pods = set(map(get_pod_identity, drain.pods))
    # If the kubelet could not stop some Pods, their volumes stay mounted until the host is reset.
    if not drain.abandoned:
        yield from wait_for_volumes(removal, StepName.DRAIN)
    announce_stuck_workloads(removal.run, removal.name, drain.selected.values())
    evicted_count = len(drain.selected) - len(drain.abandoned)
    return f"{format_count(evicted_count, 'Pod')} evicted"


def has_new_pods(removal: Removal) -> bool:
    """Return whether Pods have arrived on the node since its last drain."""
    if removal.undrained_pods is None:
        return False
    pods = select_pods_to_evict(list_pods(removal.run.cluster.kube, removal.name))
    return not removal.undrained_pods.issuperset(map(get_pod_identity, pods))


def evict_daemon_set_pods(removal: Removal) -> Task[None]:
    """Evict the DaemonSet Pods of a node whose kubelet has stopped, without a grace period.

    They would stay Ready, and so in their Services, until garbage collection a minute after the
    Node's deletion. node-problem-detector would count them as unreachable peers for long enough to
    taint healthy nodes. Their replacements never start, so they join no Service.

    A failure only adds a note, because garbage collection finishes the work.
    """
    batch = removal.batch
    with batch.attempt(f"the eviction of the DaemonSet Pods of {removal.name}"):
        pods = select_daemon_set_pods(list_pods(removal.run.cluster.kube, removal.name))
        if pods and (remaining := (yield from evict_without_grace(removal, pods))):
            batch.notes.append(describe_unevicted(removal.name, remaining))


def evict_without_grace(removal: Removal, pods: Sequence[PodObject]) -> Task[list[PodObject]]:
    """Evict Pods that no longer run, and return those whose eviction has failed."""
    run = removal.run
    run.lock.check()
    started = run.clock.monotonic()
    evictions = Evictions(run.cluster.kube, pods, grace_s=0, timeout_s=FORCED_EVICTION_TIMEOUT_S)
    removal.batch.unfinished_evictions.append(evictions)
    with closing(evictions):
        while not evictions.wait(lambda: run.clock.monotonic() < started + MAX_EVICTION_BLOCK_S):
            if run.clock.monotonic() >= started + FORCED_EVICTION_TIMEOUT_S:
                break
            yield POLL_INTERVAL_S
        return [pod for pod, result in evictions.results if result.failed]


def describe_unevicted(node: str, pods: Sequence[PodObject]) -> Problem:
    names = format_first_names([format_pod_name(pod) for pod in pods])
    message = (
        "these Pods could not be evicted, so Kubernetes deletes them about a minute after the"
        f" Node: {names}"
    )
    return label_with_node(GENERAL_CODE, node, message)


def predict_blocked_pods(
    kube: Kube, inventory: NodeInventory, timeout_s: float, clock: Clock
) -> Task[list[BlockedPod]]:
    """Return the Pods that would hold up a drain that started now. Nothing is changed."""
    pods = select_pods_to_evict(inventory.pods)
    running = [pod for pod in pods if not is_terminating(pod)]
    with closing(Evictions(kube, running, dry_run=True)) as evictions:
        evictions.wait()
    rejected = list(_explain_rejections(kube, evictions.results).values())

    rejected_names = {blocked.pod for blocked in rejected}
    slow = []
    for pod in pods:
        if format_pod_name(pod) in rejected_names:
            continue
        prediction = _predict_termination(pod, timeout_s, clock.now())
        if prediction:
            slow.append(prediction)

    # The drain does not wait for Pods to terminate if the kubelet is dead. If the Node is not
    # Ready, it only waits until their grace period is over.
    if not slow or not (yield from KubeletMonitor(kube, inventory.name, clock).wait_for_renewal()):
        return rejected
    if health.find_ready_problems(inventory.node or {}):
        slow = [blocked for blocked in slow if blocked.cause is Cause.GRACE_PERIOD]
    return [*rejected, *slow]


def _explain_rejections(
    kube: Kube, results: Sequence[tuple[PodObject, EvictionResult]]
) -> dict[str, BlockedPod]:
    """Explain each failed eviction, by the Pod's UID."""
    list_replicas = cache(partial(api.list_replicas, kube))
    rejections = {}
    for pod, result in results:
        if not result.failed:
            continue
        blocked = blocked_pods.explain_rejection(pod, result.status, result.message)
        if blocked.cause is Cause.DISRUPTION_BUDGET:
            replicas = list_replicas(
                pod["metadata"]["namespace"], blocked_pods.select_replicas(pod)
            )
            own = [each for each in replicas if find_owner(each) == find_owner(pod)]
            blocked = blocked_pods.explain_budget(blocked, pod, own)
        rejections[get_pod_identity(pod)] = blocked
    return rejections


def _predict_termination(pod: PodObject, timeout_s: float, now: float) -> BlockedPod | None:
    """Return why a Pod may take longer than the drain timeout to terminate, or None."""
    if not is_terminating(pod):
        return blocked_pods.predict_slow_termination(pod, timeout_s)
    grace_left_s = compute_grace_left_s(pod, now)
    blocked = blocked_pods.explain_termination(pod, grace_left_s)
    leaves_in_time = blocked.cause is Cause.GRACE_PERIOD and grace_left_s <= timeout_s
    return None if leaves_in_time else blocked


class _Drain:
    """The state of one node's drain, which ``advance`` moves forward one poll at a time.

    Like kubectl, the drain evicts the Pods that it finds after the cordon and ignores replacements
    that tolerate the cordon, which would come back forever. Unlike kubectl, it selects Pods a
    second time, because the scheduler may have bound one just before it saw the cordon. Pods are
    tracked by UID, because a replacement may reuse a name.
    """

    def __init__(self, removal: Removal) -> None:
        self._removal = removal
        self._kube = removal.run.cluster.kube
        self._clock = removal.run.clock
        self._kubelet = KubeletMonitor(self._kube, removal.name, self._clock)
        # How many more times the drain may add newly found Pods to ``selected``.
        self._selections_left = 2
        self._next_eviction = self._clock.monotonic()
        self._deadline = self._clock.monotonic() + removal.options.drain_timeout_s
        # The last replica of CoreDNS waits no longer, so that it still leaves in time.
        self._dns_deadline = self._deadline - removal.options.drain_timeout_s / 2
        self._dns = DnsDecision([], [])
        # The requests that have not all completed yet.
        self._evictions: Evictions | None = None
        # Why the last eviction of a Pod was rejected, by UID.
        self._rejections: dict[str, BlockedPod] = {}
        # The evictable Pods on the node at the last poll.
        self.pods: list[PodObject] = []
        # The Pods to evict, by UID.
        self.selected: dict[str, PodObject] = {}
        # The UIDs of terminating Pods that the kubelet cannot stop. The drain does not wait for
        # them; they are killed when the host is reset.
        self.abandoned: set[str] = set()
        # The selected Pods that were still on the node at the last poll, with the cause.
        self.blocked: list[BlockedPod] = []
        self._notice = WaitNotice(removal.run.progress, self._clock, removal.name, StepName.DRAIN)
        # The causes of delay that have been printed as soon as they appeared.
        self._announced_causes: set[Cause] = set()

    def advance(self) -> bool | Pending:
        """List the node's Pods once, and request or retry their evictions as needed.

        Return ``Pending`` with the reasons why Pods remain. If none do, return whether the drain
        is complete, which it is only after the second selection.
        """
        self._removal.run.ensure_not_stopped()
        self.pods = select_pods_to_evict(list_pods(self._kube, self._removal.name))
        self._abandon_unstoppable_pods()
        if self._selections_left and not self._get_pending_pods():
            self._select_new_pods()
        pending = self._get_pending_pods()
        if not pending:
            return not self._selections_left
        self._evict_if_due([pod for pod in pending if not is_terminating(pod)])
        explanations = [self._explain_delay(pod) for pod in pending]
        self.blocked = [blocked for blocked in explanations if blocked]
        self._report_progress(len(pending))
        problems = [blocked.problem for blocked in self.blocked]
        overlapping = [
            blocked for blocked in self.blocked if blocked.cause is Cause.OVERLAPPING_BUDGETS
        ]
        if len(overlapping) == len(pending):
            raise DeployError(
                "the remaining Pods can never be evicted",
                code="overlapping-budgets",
                node=self._removal.name,
                problems=problems,
                hint=RETRY_HINT,
            )
        return Pending(problems)

    def stop_evicting(self) -> None:
        """Cancel the requests that have not been sent."""
        if self._evictions:
            self._evictions.close()
            self._removal.batch.unfinished_evictions.append(self._evictions)

    def describe_remaining_pods(self) -> list[Problem]:
        """Return notes about the Pods that are still on the node after the drain.

        These are Pods that the kubelet could not stop, and replacements that came back despite the
        cordon. They stop when the host is reset.
        """
        name = self._removal.name
        notes = []
        if self.abandoned:
            pod_names = sorted(format_pod_name(self.selected[uid]) for uid in self.abandoned)
            notes.append(
                f"the kubelet of {name} could not stop these Pods, so they were left to the reset"
                f" of the host: {format_first_names(pod_names)}"
            )
        replacements = [pod for pod in self.pods if get_pod_identity(pod) not in self.selected]
        if replacements:
            owners = sorted({describe_owner(pod) for pod in replacements})
            notes.append(
                f"Pods came back to {name} despite the cordon, and stop with its host:"
                f" {format_first_names(owners)}; check their tolerations and nodeName"
            )
        return [to_problem(note) for note in notes]

    def _get_pending_pods(self) -> list[PodObject]:
        """Return the Pods selected for eviction that the drain is still waiting for."""
        awaited = self.selected.keys() - self.abandoned
        return [pod for pod in self.pods if get_pod_identity(pod) in awaited]

    def _select_new_pods(self) -> None:
        """Add new Pods to those to evict, except replacements that tolerate the cordon.

        Raises PodsRefusedError if the operator has not accepted the loss of one of them.
        """
        evicted_owners = {describe_owner(pod) for pod in self.selected.values()}

        def is_persistent_replacement(pod: PodObject) -> bool:
            is_replacement = describe_owner(pod) in evicted_owners
            return is_replacement and tolerates_cordon(pod)

        new_pods = [
            pod
            for pod in self.pods
            if get_pod_identity(pod) not in self.selected and not is_persistent_replacement(pod)
        ]
        _ensure_evictable(self._removal, new_pods)
        watch_workloads(self._removal.run, new_pods)
        self.selected.update({get_pod_identity(pod): pod for pod in new_pods})
        log.debug("selected %d more Pods for eviction", len(new_pods))
        self._selections_left -= 1
        self._next_eviction = self._clock.monotonic()

    def _abandon_unstoppable_pods(self) -> None:
        """Stop waiting for terminating Pods that the kubelet will never report as stopped.

        If the kubelet is dead, that applies to every terminating Pod. If it is alive but the Node
        is not Ready, it applies to the Pods that are well past their grace period.
        """
        terminating = [pod for pod in self._get_pending_pods() if is_terminating(pod)]
        if not terminating:
            return
        if self._kubelet.is_dead():
            log.debug("the kubelet is dead: no longer waiting for %d Pods", len(terminating))
            self.abandoned.update(get_pod_identity(pod) for pod in terminating)
            return
        overdue = [
            pod
            for pod in terminating
            if compute_grace_left_s(pod, self._clock.now()) < -TERMINATION_MARGIN_S
        ]
        if not overdue:
            return
        # The kubelet is alive, but its container runtime may be down.
        node = self._kube.node(self._removal.name) or {}
        if health.find_ready_problems(node):
            log.debug("the Node is not Ready: no longer waiting for %d overdue Pods", len(overdue))
            self.abandoned.update(get_pod_identity(pod) for pod in overdue)

    def _evict_if_due(self, pods: Sequence[PodObject]) -> None:
        """Request evictions and record any rejections, unless it is too early for a retry."""
        now = self._clock.monotonic()
        block_until = now
        if self._evictions is None:
            if not pods or not self._next_eviction <= now < self._deadline:
                return
            self._dns = self._removal.run.dns.decide(self._kube, pods, now)
            if now >= self._dns_deadline:
                self._dns = DnsDecision([], [])
            pods = [pod for pod in pods if pod not in self._dns.held]
            self._ensure_may_evict()
            self._evictions = Evictions(self._kube, pods)
            block_until += MAX_EVICTION_BLOCK_S

        def may_wait() -> bool:
            self._ensure_may_evict()
            return self._clock.monotonic() < block_until

        is_complete = self._evictions.wait(may_wait)
        results = [each for each in self._evictions.results if each[1] is not UNFINISHED]
        for pod, result in results:
            self._rejections.pop(get_pod_identity(pod), None)
            if result.failed:
                self._removal.run.dns.keep(pod)
        self._rejections |= _explain_rejections(self._kube, results)
        if is_complete:
            self._evictions.close()
            self._evictions = None
            has_failed = any(result.failed for _, result in results)
            pause = (
                POLL_INTERVAL_S if self._dns.held and not has_failed else EVICTION_RETRY_INTERVAL_S
            )
            self._next_eviction = self._clock.monotonic() + pause

    def _ensure_may_evict(self) -> None:
        """Raise an error if the operator has asked the run to stop, or if it has lost its lock."""
        self._removal.run.lock.check()
        self._removal.run.ensure_not_stopped()

    def _explain_delay(self, pod: PodObject) -> BlockedPod | None:
        """Return why a Pod is still there, or None if its eviction is under way."""
        if is_terminating(pod):
            grace_left_s = compute_grace_left_s(pod, self._clock.now())
            return blocked_pods.explain_termination(pod, grace_left_s)
        uid = get_pod_identity(pod)
        if uid not in self._rejections and self._clock.monotonic() >= self._deadline:
            return blocked_pods.explain_rejection(pod, None, UNFINISHED.message)
        return self._rejections.get(uid)

    def _report_progress(self, pending_count: int) -> None:
        message = f"waiting for {pending_count} of {format_count(len(self.selected), 'Pod')}"
        # A Pod that shuts down is normal, unless it may outlast the drain.
        time_left_s = self._deadline - self._clock.monotonic()
        unusual = [blocked for blocked in self.blocked if blocked.wait_s > time_left_s]
        if unusual:
            message += f": {unusual[0]}"
            if unusual[0].cause not in self._announced_causes:
                self._announced_causes.add(unusual[0].cause)
                self._removal.run.progress(self._removal.name, StepName.DRAIN, message)
        elif self._dns.held:
            message = self._dns.reason
        elif self.blocked:
            message += f": Pod {self.blocked[0].pod}: {self.blocked[0].detail}"
        self._notice.update(message)
        self._removal.run.ensure_not_stopped()


def _ensure_evictable(removal: Removal, pods: Sequence[PodObject]) -> None:
    """Raise PodsRefusedError for Pods whose loss the operator has not accepted."""
    allowed = removal.options.allowed
    local_claims = find_local_claims(
        removal.run.cluster.kube, removal.inventory, pods, removal.batch.remaining_nodes.read
    )
    obstacles = find_obstacles(pods, allowed, local_claims)
    if obstacles:
        options = dict.fromkeys((obstacle.option for obstacle in obstacles), True)
        raise PodsRefusedError(
            "there are Pods that may not be evicted",
            code="eviction-not-allowed",
            node=removal.name,
            problems=[to_problem(str(obstacle)) for obstacle in obstacles],
            hint=Hint(
                "the node stays cordoned; move them and run the same command again, or accept"
                " their loss: ",
                removal.request.build_command(**options),
            ),
        )


def wait_for_volumes(removal: Removal, step: StepName) -> Task[bool]:
    """Return whether the Node's volumes detach. A timeout only adds a note to the report."""
    run = removal.run
    notice = WaitNotice(run.progress, run.clock, removal.name, step)

    def find_attached() -> list[Problem]:
        volumes = removal.batch.attachments.read().get(removal.name, ())
        return [to_problem(volume) for volume in sorted(volumes)]

    def attempt() -> bool | Pending:
        attached = collect_problems(find_attached)
        if not attached:
            return True
        run.ensure_not_stopped()
        notice.update(f"waiting for {format_count(len(attached), 'volume')} to detach")
        return Pending(attached)

    try:
        wait = Wait("its volumes to detach", DETACH_TIMEOUT_S, interval=POLL_INTERVAL_S)
        return (yield from poll(wait, attempt, run.clock))
    except DeadlineError as error:
        note = f"volumes are still attached to {removal.name} after {DETACH_TIMEOUT_S:.0f} s: "
        removal.batch.notes.append(to_problem(Hint(note, join_hints(error.problems, ", "))))
        return False

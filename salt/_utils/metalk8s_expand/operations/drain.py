"""The only way in which a run stops Pods: within their budgets, and with consent to each loss.

A plan calls ``prediction.predict_losses``, refuses what ``Consent.select_refused`` returns, and
lists the rest. Its run passes those to ``run.workloads.accept``, cordons the Node, and then calls
``Drain.evict`` and ``Drain.wait_for_recovery`` before it changes anything that the Pods need.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from metalk8s_expand.cluster.nodes import cordon, health
from metalk8s_expand.cluster.nodes.heartbeats import KubeletMonitor
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import blocked_pods, drain_rules, recovery, recovery_rules
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause, compute_grace_left_s
from metalk8s_expand.cluster.workloads.drain_rules import Owner, get_pod_identity, get_workload
from metalk8s_expand.cluster.workloads.eviction import UNFINISHED, Evictions, explain_rejections
from metalk8s_expand.cluster.workloads.loss_rules import Consent, Departure, Loss, describe_losses
from metalk8s_expand.cluster.workloads.prediction import find_losses
from metalk8s_expand.cluster.workloads.recovery import PodFilter
from metalk8s_expand.cluster.workloads.recovery_rules import Baseline, Disturbance
from metalk8s_expand.platform.clock import Pending, Task, Wait, retry
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject, PodObject
from metalk8s_expand.platform.messages import Command, Hint, Notice, Text
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
# kubectl retries a rejected eviction at this interval, too.
EVICTION_RETRY_INTERVAL_S = 5.0
# How long a drain blocks on its evictions. After that it polls them, so that other drains go on.
MAX_EVICTION_BLOCK_S = 0.5
# How long after its grace period a Pod may take to disappear from a Node that is not Ready.
TERMINATION_MARGIN_S = 30.0
# How long the kubelet and the owners of finalizers normally need to release a stopped Pod.
CLEANUP_S = 10.0
# How far the scheduler's clock may be behind the master's.
MAX_CLOCK_SKEW_S = 5.0
# How long the sight of recovered workloads counts as evidence.
MAX_EVIDENCE_AGE_S = 2.0
RETRY_HINT = "resolve what blocks the Pods and run the same command again; the node stays cordoned"


# The name is public: it is the value of ``error.type`` in JSON output.
class PodsRefusedError(ConflictError):
    """Evicting a Pod would lose data. Retrying does not help: the operator must accept the loss."""

    retry = False


@dataclass
class Drain:
    """Moves Pods off one cordoned node, and sees to it that their workloads come back."""

    run: RunContext
    # As it was planned. Its Node says what an unfinished drain has disturbed.
    departure: Departure
    # With an approval, this must be limited to the losses of the plan.
    consent: Consent
    timeout_s: float
    # How the operator puts the node back into service, unless it is.
    way_back: Text
    # Returns the Nodes that can serve a volume afterwards.
    list_nodes: Callable[[], Sequence[NodeObject]]
    # Which of the Pods that ``kubectl drain`` would evict have to leave.
    must_leave: PodFilter = lambda pod: True
    # Receives the requests that may still be pending. Without it, no thread outlives a yield, as a
    # run that starts orchestrations requires.
    unfinished_evictions: list[Evictions] | None = None
    # Returns the command that repeats the drain, if that is not the command of the whole run.
    build_command: Callable[..., Command] | None = None
    # The Pods that have made the drain fail.
    blocked: list[BlockedPod] = field(default_factory=list, init=False)
    # The Pods that are left after the drain: those that have returned despite the cordon, and those
    # that the kubelet cannot stop. None before that.
    remaining: list[PodObject] | None = field(default=None, init=False)
    abandoned: list[PodObject] = field(default_factory=list, init=False)
    _saved: str | None = field(default=None, init=False)
    # When each workload will have been Ready for long enough.
    _due: dict[Owner, float] = field(default_factory=dict, init=False)
    _recovered_at: float = field(default=-math.inf, init=False)

    @property
    def node(self) -> str:
        return self.departure.name

    @property
    def disturbance(self) -> Disturbance:
        disturbances = self.run.workloads.disturbances
        if self.node not in disturbances:
            earlier = recovery_rules.load_disturbance(self.departure.node)
            started = self.run.clock.now() - MAX_CLOCK_SKEW_S
            disturbances[self.node] = earlier or Disturbance(started)
        return disturbances[self.node]

    def list_pods(self) -> list[PodObject]:
        pods = drain_rules.select_pods_to_evict(self.run.cluster.kube.list_node_pods(self.node))
        return list(filter(self.must_leave, pods))

    def has_new_pods(self) -> bool:
        """Return whether Pods have arrived on the node since the last call of ``evict``."""
        if self.remaining is None:
            return False
        known = set(map(get_pod_identity, self.remaining))
        return not known.issuperset(map(get_pod_identity, self.list_pods()))

    def evict(self) -> Task[str]:
        """Evict the Pods, wait until they are gone, and return a summary for the report.

        Raises DeadlineError on a timeout, DeployError if overlapping disruption budgets make all
        remaining evictions impossible, and PodsRefusedError for a loss without consent.
        """
        evictor = _Evictor(self)
        wait = Wait(
            f"the Pods of {self.node} to move to other nodes",
            self.timeout_s,
            interval=POLL_INTERVAL_S,
            node=self.node,
            hint=lambda _: self.advise(evictor.awaited_losses) or RETRY_HINT,
            code="drain-timeout",
        )
        self._recovered_at = -math.inf
        try:
            while not (yield from retry(wait, evictor.advance, self.run.clock)):
                # The node is empty. Wait briefly, in case the scheduler is binding a Pod right now.
                yield POLL_INTERVAL_S
        except (DeadlineError, DeployError):
            self.blocked = evictor.blocked
            raise
        finally:
            evictor.stop()
        self.remaining = evictor.pods
        self.abandoned = [evictor.selected[uid] for uid in evictor.abandoned]
        if not self.departure.returns:
            self._give_up([get_workload(pod) for pod in self.abandoned if _blocks_replacement(pod)])
        return f"{format_count(len(evictor.selected) - len(self.abandoned), 'Pod')} evicted"

    def wait_for_recovery(self, step: StepName = StepName.DRAIN) -> Task[None]:
        """Wait until each disturbed workload has as many Ready Pods as before, on other nodes.

        Call this again just before a step that cannot be undone. Raises DeadlineError.
        """
        run = self.run
        if run.clock.monotonic() < self._recovered_at + MAX_EVIDENCE_AGE_S:
            return
        waiting = self.disturbance.awaited
        reasons: dict[Owner, str] = {}
        notice = WaitNotice(run.progress, run.clock, self.node, step)

        def attempt() -> Pending | None:
            nonlocal waiting, reasons
            run.ensure_not_stopped()
            now = run.clock.now()
            later = {each: reasons[each] for each in reasons if now < self._due.get(each, 0)}
            due = {each: waiting[each] for each in waiting if each not in later}
            reasons = later | self._find_shortages(due)
            if not reasons and self.disturbance.workloads:
                # A Pod that is Ready has preempted all that it is going to.
                with run.keep_alive():
                    run.workloads.add_victims(run.cluster.kube, [self.node], run.clock)
                # What has recovered at an earlier poll may have failed since.
                if waiting != self.disturbance.awaited:
                    reasons = self._find_shortages(self.disturbance.awaited)
            waiting = {
                each: old for each, old in self.disturbance.awaited.items() if each in reasons
            }
            self.save()
            if not reasons:
                return None
            notice.update(describe_problems(self._describe(reasons)))
            return Pending(self._describe(reasons))

        def explain(problems: Sequence[Notice]) -> Sequence[Notice]:
            nonlocal reasons
            # The suggested consent has to cover the victims, too.
            with suppress(UnreachableError), run.keep_alive():
                run.workloads.add_victims(run.cluster.kube, [self.node], run.clock)
                self.save()
            reasons = self._find_shortages(self.disturbance.awaited, reads_events=True) or reasons
            run.workloads.stalled.update(reasons)
            return self._describe(reasons) or problems

        wait = Wait(
            "the disturbed workloads to have as many Ready Pods as before",
            self.timeout_s + max((each.ready_s for each in waiting.values()), default=0),
            interval=POLL_INTERVAL_S,
            node=self.node,
            explain=explain,
            hint=lambda _: self.advise(self._build_losses(reasons)) or RETRY_HINT,
            code=recovery_rules.NOT_RECOVERED_CODE,
        )
        yield from retry(wait, attempt, run.clock)
        run.workloads.recovering.discard(self.node)
        self._recovered_at = run.clock.monotonic()

    def save(self, is_finished: bool = False) -> None:
        """Store the disturbance on the Node. A Node that stays needs ``is_finished`` at the end."""
        has_content = self.disturbance.workloads and not is_finished
        if has_content and self._saved is None:
            # Someone may have cordoned the Node since the plan.
            node_obj = self.run.cluster.kube.node(self.node)
            self.disturbance.cordoned_by = cordon.describe_external_cordon(node_obj or {})
        value = self.disturbance.serialize() if has_content else None
        if value != self._saved:
            patch = {"metadata": {"annotations": {recovery_rules.DISTURBANCE_ANNOTATION: value}}}
            self.run.cluster.kube.merge_patch_node(self.node, patch)
            self._saved = value

    def advise(self, losses: Sequence[Loss]) -> Hint | None:
        """Return the operator's choices, starting with the harmless ones."""
        if not losses:
            return None
        is_reviewed = self.consent.approved is not None
        arguments = {"accept_loss": self.consent.widen(losses), "dry_run": is_reviewed}
        way_back = "; or, to put the node back into service with its data: "
        return Hint(
            "fix the cause and run the same command again",
            Hint(way_back, self.way_back) if self.way_back else "",
            "; or accept the loss: ",
            (self.build_command or self.run.build_command)(**arguments),
        )

    def ensure_not_stalled(self, pods: Sequence[PodObject]) -> None:
        """Raise DeadlineError rather than take more Pods from a workload that does not recover."""
        stalled = self.run.workloads.stalled.intersection(map(get_workload, pods))
        awaited = {
            owner: each for owner, each in self.disturbance.awaited.items() if owner in stalled
        }
        if reasons := self._find_shortages(awaited, is_drained=False):
            raise DeadlineError(
                "these workloads have not recovered from the drain of another node",
                code=recovery_rules.NOT_RECOVERED_CODE,
                node=self.node,
                problems=self._describe(reasons),
                hint=self.advise(self._build_losses(reasons)),
                retry=False,
            )

    def _find_shortages(
        self,
        baselines: Mapping[Owner, Baseline],
        reads_events: bool = False,
        is_drained: bool = True,
    ) -> dict[Owner, str]:
        """Return the reason for each workload that is short of Pods, unless that is accepted."""
        run = self.run

        def is_leaving(pod: PodObject) -> bool:
            return is_drained and pod["spec"].get("nodeName") == self.node and self.must_leave(pod)

        if not baselines:
            return {}
        with run.keep_alive():
            reasons = recovery.find_shortages(
                run.cluster.kube,
                baselines,
                run.base_clock,
                is_leaving,
                reads_events,
                self._due.__setitem__,
            )
        # Every reboot leaves workloads short for a while, so only its plan gives any up.
        if not self.departure.returns:
            run.workloads.accept(self.consent.select_accepted(self._build_losses(reasons)))
        self._give_up([owner for owner in reasons if run.workloads.is_given_up(owner)])
        return {owner: reasons[owner] for owner in reasons if not run.workloads.is_given_up(owner)}

    def _give_up(self, owners: Sequence[Owner]) -> None:
        workloads = self.disturbance.workloads
        for owner in workloads.keys() & owners:
            workloads[owner] = workloads[owner]._replace(is_awaited=False)

    def _build_losses(self, reasons: Mapping[Owner, str]) -> list[Loss]:
        return [recovery_rules.build_shortage_loss(self.node, *each) for each in reasons.items()]

    def _describe(self, reasons: Mapping[Owner, str]) -> list[Notice]:
        return [recovery_rules.describe_shortage(*each) for each in reasons.items()]


def _blocks_replacement(pod: PodObject) -> bool:
    """Return whether a terminating Pod holds a name or a volume until its host is wiped."""
    is_replicated = get_workload(pod).kind in ("Deployment", "ReplicaSet")
    return not is_replicated or bool(drain_rules.list_claims(pod))


class _Evictor:
    """The evictions of one drain, which ``advance`` moves forward one poll at a time.

    Like kubectl, the drain evicts the Pods that it finds after the cordon and ignores replacements
    that tolerate the cordon, which would come back forever. Unlike kubectl, it selects Pods a
    second time, because the scheduler may have bound one just before it saw the cordon. Pods are
    tracked by UID, because a replacement may reuse a name.
    """

    def __init__(self, drain: Drain) -> None:
        self._drain = drain
        self._run = drain.run
        self._kube = drain.run.cluster.kube
        self._clock = drain.run.clock
        self._kubelet = KubeletMonitor(self._kube, drain.node, self._clock)
        # How many more times the drain may add newly found Pods to ``selected``.
        self._selections_left = 2
        self._next_eviction = self._clock.monotonic()
        self._deadline = self._clock.monotonic() + drain.timeout_s
        # Why a replica stays for now, by UID.
        self._held: dict[str, Loss] = {}
        # The Jobs that may finish first, because their eviction would be a loss.
        self._awaited: dict[str, list[Loss]] = {}
        # This drain's share of ``WorkloadWatch.evictions``.
        self._counted: Counter[Owner] = Counter()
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
        self._notice = WaitNotice(self._run.progress, self._clock, drain.node, StepName.DRAIN)
        # The causes of delay that have been printed as soon as they appeared.
        self._announced_causes: set[Cause] = set()
        # When each terminating Pod was first seen stopped or past its grace period, by name.
        self._stopped_at: dict[str, float] = {}

    @property
    def awaited_losses(self) -> list[Loss]:
        """What the operator would have to accept for the Pods that are held back on purpose."""
        pods = self._get_pending_pods()
        held = filter(None, (self._held.get(get_pod_identity(pod)) for pod in pods))
        return [*(loss for pod in pods for loss in self._list_awaited(pod)), *held]

    def advance(self) -> bool | Pending:
        """List the node's Pods once, and request or retry their evictions as needed.

        Return ``Pending`` with the reasons why Pods remain. If none do, return whether the drain
        is complete, which it is only after the second selection.
        """
        self._run.ensure_not_stopped()
        self.pods = self._drain.list_pods()
        self._abandon_unstoppable_pods()
        if self._selections_left and not self._get_pending_pods():
            self._select_new_pods()
        pending = self._get_pending_pods()
        if not pending:
            return not self._selections_left
        running = [pod for pod in pending if not is_terminating(pod)]
        self._evict_if_due([pod for pod in running if not self._list_awaited(pod)])
        # The Pods that cannot be evicted come first, because a summary names only one.
        explanations = [self._explain_delay(pod) for pod in sorted(pending, key=is_terminating)]
        self.blocked = [blocked for blocked in explanations if blocked]
        self._report_progress(pending)
        problems = [blocked.problem for blocked in self.blocked]
        overlapping = [
            blocked for blocked in self.blocked if blocked.cause is Cause.OVERLAPPING_BUDGETS
        ]
        if len(overlapping) == len(pending):
            raise DeployError(
                "the remaining Pods can never be evicted",
                code="overlapping-budgets",
                node=self._drain.node,
                problems=problems,
                hint=RETRY_HINT,
            )
        return Pending(problems)

    def stop(self) -> None:
        """Cancel the requests that have not been sent."""
        self._run.workloads.evictions -= self._counted
        if not self._evictions:
            return
        self._evictions.close()
        if self._drain.unfinished_evictions is None:
            self._evictions.join()
        else:
            self._drain.unfinished_evictions.append(self._evictions)

    def _list_awaited(self, pod: PodObject) -> list[Loss]:
        return (
            [] if drain_rules.has_finished(pod) else self._awaited.get(str(get_workload(pod)), [])
        )

    def _get_pending_pods(self) -> list[PodObject]:
        """Return the Pods selected for eviction that the drain is still waiting for."""
        awaited = self.selected.keys() - self.abandoned
        return [pod for pod in self.pods if get_pod_identity(pod) in awaited]

    def _select_new_pods(self) -> None:
        """Add new Pods to those to evict, except replacements that tolerate the cordon.

        Raises PodsRefusedError if the operator has not accepted the loss of one of them.
        """
        evicted_owners = set(map(get_workload, self.selected.values()))

        def is_persistent_replacement(pod: PodObject) -> bool:
            is_replacement = get_workload(pod) in evicted_owners
            return is_replacement and drain_rules.tolerates_cordon(pod)

        new_pods = [
            pod
            for pod in self.pods
            if get_pod_identity(pod) not in self.selected and not is_persistent_replacement(pod)
        ]
        if new_pods:
            self._check_losses(new_pods)
        self.selected.update({get_pod_identity(pod): pod for pod in new_pods})
        log.debug("selected %d more Pods for eviction", len(new_pods))
        self._selections_left -= 1
        self._next_eviction = self._clock.monotonic()

    def _check_losses(self, pods: Sequence[PodObject]) -> None:
        drain, watch = self._drain, self._run.workloads
        departure = replace(drain.departure, pods=pods)
        with self._run.keep_alive():
            losses = find_losses(self._kube, departure, drain.list_nodes, watch.evictions)
        if refused := drain.consent.select_refused(losses):
            raise PodsRefusedError(
                "there are Pods that may not be evicted",
                code="eviction-not-allowed",
                node=drain.node,
                problems=describe_losses(refused),
                hint=drain.advise(refused),
            )
        watch.accept(drain.consent.select_accepted(losses))
        for loss in losses:
            if not drain.consent.covers(loss):
                self._awaited.setdefault(loss.subject, []).append(loss)
        active = [pod for pod in pods if not drain_rules.has_finished(pod)]
        counted = Counter(get_workload(pod) for pod in active if not self._list_awaited(pod))
        watch.evictions += counted
        self._counted += counted

    def _record_workloads(self, pods: Sequence[PodObject]) -> None:
        """Count before each attempt: a budget holds a Pod back until its workload has improved."""
        drain, watch = self._drain, self._run.workloads
        with self._run.keep_alive():
            watch.add_baselines(
                self._kube, drain.node, drain.disturbance, pods, self._run.base_clock
            )
        drain.ensure_not_stalled(pods)
        drain.save()

    def _abandon_unstoppable_pods(self) -> None:
        """Stop waiting for terminating Pods that the kubelet will never report as stopped.

        If the kubelet is dead, that applies to every terminating Pod. If it is alive but the Node
        is not Ready, it applies to the Pods that are well past their grace period.
        """
        terminating = [pod for pod in self._get_pending_pods() if is_terminating(pod)]
        if not terminating:
            return
        # The Lease is deleted with the Node, so without that it says nothing about the kubelet.
        if self._kubelet.is_dead() and self._kube.node(self._drain.node):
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
        node = self._kube.node(self._drain.node) or {}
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
            self._record_workloads(pods)
            with self._run.keep_alive():
                pods = self._release(pods)
            self._ensure_may_evict()
            self._evictions = Evictions(self._kube, pods)
            may_yield = self._drain.unfinished_evictions is not None
            block_until += MAX_EVICTION_BLOCK_S if may_yield else math.inf

        def may_wait() -> bool:
            self._ensure_may_evict()
            return self._clock.monotonic() < block_until

        is_complete = self._evictions.wait(may_wait)
        results = [each for each in self._evictions.results if each[1] is not UNFINISHED]
        for pod, result in results:
            self._rejections.pop(get_pod_identity(pod), None)
            if result.failed:
                self._run.replicas.released.discard(get_pod_identity(pod))
        self._rejections |= explain_rejections(self._kube, results)
        if is_complete:
            self._evictions.join()
            self._evictions = None
            has_failed = any(result.failed for _, result in results)
            pause = POLL_INTERVAL_S if self._held and not has_failed else EVICTION_RETRY_INTERVAL_S
            self._next_eviction = self._clock.monotonic() + pause

    def _release(self, pods: Sequence[PodObject]) -> list[PodObject]:
        """Return the Pods that may go now, and hold the others back."""
        drain, guard = self._drain, self._run.replicas
        awaited = drain.disturbance.awaited
        self._held = {}
        for pod in pods:
            loss = guard.find_risk(self._kube, pod, awaited, self._clock.now())
            # CoreDNS is only given up by a plan, once it has failed to recover.
            if loss and (loss.ends_workload or not drain.consent.covers(loss)):
                self._held[get_pod_identity(pod)] = loss
            else:
                self._run.workloads.accept(filter(None, [loss]))
                guard.released.add(get_pod_identity(pod))
        return [pod for pod in pods if get_pod_identity(pod) not in self._held]

    def _ensure_may_evict(self) -> None:
        """Raise an error if the operator has asked the run to stop, or if it has lost its lock."""
        self._run.lock.check()
        self._run.ensure_not_stopped()

    def _explain_delay(self, pod: PodObject) -> BlockedPod | None:
        """Return why a Pod is still there, or None if its eviction is under way."""
        if is_terminating(pod):
            grace_left_s = compute_grace_left_s(pod, self._clock.now())
            return blocked_pods.explain_termination(pod, grace_left_s)
        if awaited := self._list_awaited(pod):
            return awaited[0].wait
        uid = get_pod_identity(pod)
        if uid in self._held:
            return self._held[uid].wait
        if uid not in self._rejections and self._clock.monotonic() >= self._deadline:
            return blocked_pods.explain_rejection(pod, None, UNFINISHED.message)
        return self._rejections.get(uid)

    def _report_progress(self, pending: Sequence[PodObject]) -> None:
        summary = f"waiting for {len(pending)} of {format_count(len(self.selected), 'Pod')}"
        now = self._clock.monotonic()
        terminating = {drain_rules.format_pod_name(pod) for pod in pending if is_terminating(pod)}
        delays = [
            each
            for each in self.blocked
            if each.pod not in terminating
            or each.cause is Cause.GRACE_PERIOD
            or now >= self._stopped_at.setdefault(each.pod, now) + CLEANUP_S
        ]
        # A Pod that shuts down is normal, unless it may outlast the drain.
        unusual = [
            each
            for each in delays
            if each.wait_s > self._deadline - now and each.cause is not Cause.REPLICA
        ]
        for each in unusual:
            if each.cause not in self._announced_causes:
                self._announced_causes.add(each.cause)
                self._run.progress(self._drain.node, StepName.DRAIN, f"{summary}: {each}")
        if unusual:
            summary += f": {unusual[0]}"
        elif delays:
            summary += f": Pod {delays[0].pod}: {delays[0].detail}"
        self._notice.update(summary)
        self._run.ensure_not_stopped()

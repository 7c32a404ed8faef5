"""Observe the workloads that a run disturbs, before and after the eviction of their Pods."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import drain_rules, owners, recovery_rules
from metalk8s_expand.cluster.workloads.drain_rules import Owner, get_pod_identity, get_workload
from metalk8s_expand.cluster.workloads.loss_rules import (
    Consent,
    Loss,
    LossKey,
    find_pod_losses,
    format_scope,
)
from metalk8s_expand.cluster.workloads.readiness import MIN_READY_S, read_last_change, was_up
from metalk8s_expand.cluster.workloads.recovery_rules import (
    Baseline,
    Disturbance,
    count_ready_s,
    has_succeeded,
)
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, read_latest_events, read_time
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_uid, parse_timestamp

# The API server cuts a ``generateName`` to this length, before it appends five characters.
MAX_PREFIX_LENGTH = 58

PodFilter = Callable[[PodObject], bool]


@dataclass
class WorkloadWatch:
    """What all drains of a run have disturbed, and what the operator has given up."""

    # By node.
    disturbances: dict[str, Disturbance] = field(default_factory=dict)
    # The nodes whose workloads have not been seen to recover since their last eviction.
    recovering: set[str] = field(default_factory=set)
    # The workloads for which a drain has waited in vain.
    stalled: set[Owner] = field(default_factory=set)
    # The evictions that are under way. A Job's status counts those of a drain that has ended.
    evictions: Counter[Owner] = field(default_factory=Counter)
    accepted: dict[LossKey, Loss] = field(default_factory=dict)
    # Whether a plan was approved. A workload may then lose only as many Pods as that has shown.
    is_approved: bool = False
    # How many Pods each scope may lack.
    _spare: dict[str, float] = field(default_factory=dict)

    def accept(self, losses: Iterable[Loss]) -> None:
        """Record losses for the report. No drain waits for the Pods that they end."""
        for loss in losses:
            if loss.ends_workload and loss.key not in self.accepted:
                # A loss that waiting could have avoided is one of the whole workload.
                count = loss.count if self.is_approved and not loss.wait else math.inf
                self._spare[loss.scope] = self._spare.get(loss.scope, 0) + count
            self.accepted.setdefault(loss.key, loss)

    def limit(self, consent: Consent, node: str) -> Consent:
        """Return the consent for a node that may have got approved Pods from earlier drains."""
        losses = (replace(loss, node=node) for loss in self.accepted.values())
        return consent.limit_to(losses) if self.is_approved else consent

    def count_spare(self, workload: Owner) -> float:
        return self._spare.get(format_scope(workload), 0)

    def is_given_up(self, workload: Owner) -> bool:
        return self.count_spare(workload) == math.inf

    def add_baselines(
        self,
        kube: Kube,
        node: str,
        disturbance: Disturbance,
        pods: Sequence[PodObject],
        clock: Clock,
        is_dead: bool = False,
    ) -> None:
        """Count the working Pods of these Pods' workloads, before any of them is evicted.

        A count is never lowered. Raises UnreachableError if a workload has none at all.
        """
        recorded = self.disturbances.setdefault(node, disturbance).workloads
        groups = drain_rules.group_by_owner(pods)
        is_up = partial(was_up, now=clock.now())
        for owner in [each for each in groups if not (is_dead or any(map(is_up, groups[each])))]:
            # Nothing waits for it, but its next Pod may preempt others.
            recorded.setdefault(owner, Baseline("", 0, is_awaited=False))
            del groups[owner]
        # A slow API server only gets the first requests.
        ordered = sorted(groups, key=recorded.__contains__)
        objects = owners.request_each(partial(owners.read_owner, kube), ordered, clock)
        selectors = {
            owner: owners.build_selector(obj, groups[owner][0])
            for owner in ordered
            if (obj := objects.get(owner)) is not None
        }
        leaving = set(map(get_pod_identity, pods))
        for owner, replicas in _list_replicas(kube, selectors, clock).items():
            staying = (pod for pod in replicas if get_pod_identity(pod) not in leaving)
            count = sum(is_up(pod) or has_succeeded(pod) for pod in staying)
            count += sum(is_dead or is_up(pod) for pod in groups[owner])
            # It may be short at the moment, because another node is being drained.
            spare = self.count_spare(owner)
            nodes = self.disturbances if spare else self.recovering
            others = [self.disturbances[each].workloads.get(owner) for each in nodes]
            others.append(recorded.get(owner))
            count = max([count, *(each.working for each in others if each and each.is_awaited)])
            is_awaited = not (is_dead or self.is_given_up(owner))
            spare = max(spare, recorded[owner].spare if owner in recorded else 0)
            recorded[owner] = Baseline(
                selectors[owner],
                count,
                is_awaited,
                int(min(spare, count)),
                count_ready_s(objects[owner] or {}),
            )
        if recorded:
            self.recovering.add(node)
        for owner in groups:
            if owner not in recorded and objects.get(owner, {}) is not None:
                raise UnreachableError(f"cannot count the Ready Pods of {owner}")

    def add_victims(self, kube: Kube, nodes: Collection[str], clock: Clock) -> None:
        """Also watch the workloads that have given way to the Pods from these nodes.

        A victim is gone within moments, so only the scheduler's event shows it. It is too late to
        ask for consent, but the report must name what it has lost.
        """
        events = read_latest_events(kube, "", "reason=Preempted", clock.now()) if nodes else []
        for node in nodes:
            for victim in _add_victims(kube, self.disturbances[node], events):
                self.accept(
                    replace(loss, detail="its Pod was preempted", needs_consent=False)
                    for loss in find_pod_losses(node, victim)
                )

    def list_unrecovered(
        self, kube: Kube, clock: Clock
    ) -> list[recovery_rules.UnrecoveredWorkloadData]:
        """Look once more at every workload, including those that were given up."""
        self.add_victims(kube, self.recovering, clock)
        baselines: dict[Owner, Baseline] = {}
        nodes: dict[Owner, list[str]] = {}
        for node, disturbance in self.disturbances.items():
            for owner, baseline in disturbance.workloads.items():
                if baseline.working > baselines.get(owner, Baseline("", 0)).working:
                    # A Pod that nothing has waited for may only just have started.
                    baselines[owner] = baseline.without_wait()
                nodes.setdefault(owner, []).append(node)
        return [
            {
                "api_version": owner.api_version,
                "kind": owner.kind,
                "namespace": owner.namespace,
                "name": owner.name,
                "nodes": sorted(nodes[owner]),
                "reason": reason,
            }
            for owner, reason in find_shortages(kube, baselines, clock, reads_events=True).items()
        ]


def find_shortages(
    kube: Kube,
    baselines: Mapping[Owner, Baseline],
    clock: Clock,
    is_leaving: PodFilter = lambda pod: False,
    reads_events: bool = False,
    postpone: Callable[[Owner, float], object] = lambda owner, time: None,
) -> dict[Owner, str]:
    """Return why each workload has not been seen to recover. A Pod that is leaving does not count.

    Events often have the best reason, but are too costly to poll. If a workload only has to stay
    as it is, ``postpone`` receives the time at which it is worth another look.
    """
    replicas = _list_replicas(kube, {each: baselines[each].selector for each in baselines}, clock)
    staying = {each: [pod for pod in replicas[each] if not is_leaving(pod)] for each in replicas}

    def is_short(owner: Owner, obj: JsonObject | None) -> bool:
        return obj is not None and recovery_rules.is_short(
            baselines[owner], staying[owner], obj, clock.now()
        )

    # An owner can only want fewer Pods than were counted, so most need not be read.
    doubtful = [owner for owner in replicas if is_short(owner, {})]
    controllers = [owner for owner in doubtful if owner.kind != "Pod"]
    objects = owners.request_each(partial(owners.read_owner, kube), controllers, clock)
    short = [owner for owner in doubtful if is_short(owner, objects.get(owner, {}))]
    namespaces = [owner.namespace for owner in short if reads_events]
    warnings = owners.request_each(partial(_read_warnings, kube, clock), namespaces, clock)

    def explain(owner: Owner) -> str:
        for pod in replicas[owner]:
            if is_leaving(pod) and not is_terminating(pod):
                name, node = drain_rules.format_pod_name(pod), pod["spec"]["nodeName"]
                cause = ", because it tolerates the cordon" * drain_rules.tolerates_cordon(pod)
                return f"Pod {name} is on {node}{cause}"
        baseline, obj = baselines[owner], objects.get(owner) or {}
        if not recovery_rules.is_short(baseline, staying[owner], obj, math.inf):
            ready_s = max(baseline.ready_s, MIN_READY_S)
            ready = filter(drain_rules.is_up, staying[owner])
            postpone(owner, max(map(read_last_change, ready)) + ready_s)
            return f"its Pods must first stay Ready for {ready_s} s without a restart"
        events = warnings.get(owner.namespace, {})
        return recovery_rules.explain_shortage(replicas[owner], obj, events)

    unknown = {owner: "the API did not respond" for owner in baselines if owner not in replicas}
    return {owner: explain(owner) for owner in short} | unknown


def _add_victims(
    kube: Kube, disturbance: Disturbance, events: Sequence[JsonObject]
) -> list[PodObject]:
    """Return each new victim, or a Pod like it."""
    events = [event for event in events if read_time(event) > disturbance.checked_until]
    victims: dict[Owner, Baseline] = {}
    samples = []
    list_pods = cache(partial(owners.list_pods, kube, selector=""))

    def find_preemptor(event: JsonObject, watched: Collection[Owner]) -> PodObject | None:
        if event.get("related"):
            return _find_relative(kube, event["related"])
        # A scheduler that has started before its API server sends events of the older API. Only
        # their message names the preemptor, by its UID.
        words = str(event.get("message")).split()
        pods = (pod for each in {owner.namespace for owner in watched} for pod in list_pods(each))
        return next((pod for pod in pods if get_uid(pod) in words), None)

    for event in events:
        watched = {*disturbance.workloads, *victims}
        preemptor = find_preemptor(event, watched)
        if not preemptor or get_workload(preemptor) not in watched:
            continue
        reference = event["involvedObject"]
        sample = _find_relative(kube, reference) or {"metadata": reference, "spec": {}}
        samples.append(sample)
        owner = get_workload(sample)
        if owner in disturbance.workloads and disturbance.workloads[owner].working:
            continue
        before = victims.get(owner) or _count_survivors(kube, sample, read_time(event))
        victims[owner] = before._replace(working=before.working + 1)
    disturbance.workloads |= victims
    disturbance.checked_until = max([disturbance.checked_until, *map(read_time, events)])
    return samples


def _find_relative(kube: Kube, reference: JsonObject) -> PodObject | None:
    """Return the Pod of an event, or else one whose name was generated from the same prefix."""
    namespace, name = reference.get("namespace"), reference.get("name")
    if not namespace or not name:
        return None
    if pod := kube.pod(namespace, name):
        return pod
    # A StatefulSet appends an ordinal instead of five characters.
    prefixes = {name[:-5], name.rstrip("0123456789")} - {""}
    for pod in owners.list_pods(kube, namespace, ""):
        prefix = pod["metadata"].get("generateName", "")[:MAX_PREFIX_LENGTH]
        if prefix in prefixes and drain_rules.find_controller(pod):
            # The list lacks the volumes.
            return kube.pod(namespace, pod["metadata"]["name"]) or pod
    return None


def _count_survivors(kube: Kube, sample: PodObject, preempted_at: float) -> Baseline:
    owner = get_workload(sample)
    if owner.kind == "Pod":
        return Baseline("", 0)
    selector = owners.build_selector(owners.read_owner(kube, owner), sample)
    count = sum(
        (drain_rules.is_up(pod) or has_succeeded(pod))
        and parse_timestamp(pod["metadata"]["creationTimestamp"]) < preempted_at
        for pod in owners.list_pods(kube, owner.namespace, selector)
        if get_workload(pod) == owner
    )
    return Baseline(selector, count)


def _list_replicas(
    kube: Kube, selectors: Mapping[Owner, str], clock: Clock
) -> dict[Owner, list[PodObject]]:
    """Return the Pods of each owner. Owners without a selector share one list of a namespace."""

    def list_by_owner(query: tuple[str, str]) -> dict[Owner, list[PodObject]]:
        groups: dict[Owner, list[PodObject]] = {}
        for pod in owners.list_pods(kube, *query):
            groups.setdefault(get_workload(pod), []).append(pod)
        return groups

    queries = {owner: (owner.namespace, selector) for owner, selector in selectors.items()}
    lists = owners.request_each(list_by_owner, queries.values(), clock)
    return {
        owner: lists[query].get(owner, []) for owner, query in queries.items() if query in lists
    }


def _read_warnings(kube: Kube, clock: Clock, namespace: str) -> dict[str, JsonObject]:
    events = read_latest_events(kube, namespace, "type=Warning", clock.now())
    return {event["involvedObject"].get("uid", ""): event for event in events}

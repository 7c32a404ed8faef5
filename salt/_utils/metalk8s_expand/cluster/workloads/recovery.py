"""Observe the workloads whose Pods a run evicts, before and after their eviction."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.nodes.drain_rules import get_pod_identity
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import admission, owners, recovery_rules
from metalk8s_expand.cluster.workloads.owners import Owner, Workload
from metalk8s_expand.cluster.workloads.recovery_rules import Baseline, UnrecoveredWorkloadData
from metalk8s_expand.cluster.workloads.replicas import Delay, State
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.events import read_latest_events
from metalk8s_expand.platform.kubernetes.types import PodObject


@dataclass(frozen=True)
class _Watched:
    workload: Workload
    selector: str
    baseline: Baseline
    # One of the evicted Pods.
    sample: PodObject
    # The node of each Pod to evict, by UID.
    evicted: dict[str, str] = field(default_factory=dict)

    def find_left(self, pods: Iterable[PodObject]) -> set[str]:
        """Return the UIDs of the evicted Pods. A drain that fails leaves some in place."""
        staying = {get_pod_identity(pod) for pod in pods if not is_terminating(pod)}
        return self.evicted.keys() - staying


class RecoveryWatch:
    """The workloads of one run. A request that fails never raises an error here."""

    def __init__(self) -> None:
        self._watched: dict[Owner, _Watched] = {}

    def __bool__(self) -> bool:
        return bool(self._watched)

    def add(self, kube: Kube, pods: Iterable[PodObject], clock: Clock) -> None:
        """Record the state of the workloads of these Pods, which are about to be evicted."""
        groups = owners.group_by_owner(pods)
        new = [owner for owner in groups if owner not in self._watched]
        objects = owners.request_each(partial(owners.read_owner, kube), new, clock)
        selectors = {
            owner: owners.build_selector(objects.get(owner), groups[owner][0])
            for owner in new
            if objects.get(owner, {}) is not None
        }
        replicas = _list_replicas(kube, selectors, clock)
        for owner, selector in selectors.items():
            workload = owners.name_workload(owner, objects.get(owner))
            baseline = recovery_rules.build_baseline(groups[owner], replicas.get(owner))
            self._watched[owner] = _Watched(workload, selector, baseline, groups[owner][0])
        for owner in groups.keys() & self._watched.keys():
            for pod in groups[owner]:
                self._watched[owner].evicted[get_pod_identity(pod)] = pod["spec"]["nodeName"]

    def find_unrecovered(
        self, kube: Kube, clock: Clock, pods: Iterable[PodObject] | None = None
    ) -> list[UnrecoveredWorkloadData]:
        """Look once at the workloads of these Pods, or at all."""
        selected = self._watched if pods is None else owners.group_by_owner(pods)
        selectors = {
            each: self._watched[each].selector for each in selected if each in self._watched
        }
        replicas = _list_replicas(kube, selectors, clock)

        def is_short(owner: Owner, obj: JsonObject) -> bool:
            watched = self._watched[owner]
            left = watched.find_left(replicas[owner])
            missing = recovery_rules.count_missing(watched.baseline, left, replicas[owner], obj)
            return bool(left and missing)

        # An owner can only want fewer Pods than were counted, so most need not be read.
        doubtful = [
            owner
            for owner in replicas
            if self._watched[owner].baseline.ready is None or is_short(owner, {})
        ]
        objects = owners.request_each(partial(owners.read_owner, kube), doubtful, clock)
        short = {
            owner: obj
            for owner in doubtful
            if (obj := objects.get(owner, {})) is not None and is_short(owner, obj)
        }
        namespaces = [owner.namespace for owner in short]
        warnings = owners.request_each(partial(_read_warnings, kube, clock), namespaces, clock)

        def explain(owner: Owner) -> Delay:
            watched, obj = self._watched[owner], short[owner]
            events = warnings.get(owner.namespace, {})
            delay = recovery_rules.explain_shortage(watched.baseline, replicas[owner], obj, events)
            # The evicted Pod may have used the quota up, and its controller retries with a backoff.
            is_over_quota = admission.QUOTA_MARKER in delay.reason
            if is_over_quota and admission.try_replacement(kube, owner, obj, watched.sample) == "":
                return Delay(State.STARTING, "its quota has room again, and its controller retries")
            return delay

        delays = owners.request_each(explain, short, clock)
        unknown = Delay(State.UNKNOWN, "the API did not respond")
        return [
            self._build_entry(owner, delays.get(owner, unknown))
            for owner in selectors
            if owner in short or owner not in replicas
        ]

    def _build_entry(self, owner: Owner, delay: Delay) -> UnrecoveredWorkloadData:
        watched = self._watched[owner]
        return {
            "kind": watched.workload.kind,
            "namespace": watched.workload.namespace,
            "name": watched.workload.name,
            "nodes": sorted(set(watched.evicted.values())),
            "state": delay.state.value,
            "reason": delay.reason,
        }


def _list_replicas(
    kube: Kube, selectors: Mapping[Owner, str], clock: Clock
) -> dict[Owner, list[PodObject]]:
    """Return the Pods of each owner. Owners without a selector share one list of a namespace."""

    def list_by_owner(query: tuple[str, str]) -> dict[Owner | None, list[PodObject]]:
        groups: dict[Owner | None, list[PodObject]] = {}
        for pod in owners.list_pods(kube, *query):
            groups.setdefault(owners.find_owner(pod), []).append(pod)
        return groups

    queries = {owner: (owner.namespace, selector) for owner, selector in selectors.items()}
    lists = owners.request_each(list_by_owner, queries.values(), clock)
    return {
        owner: lists[query].get(owner, []) for owner, query in queries.items() if query in lists
    }


def _read_warnings(kube: Kube, clock: Clock, namespace: str) -> dict[str, JsonObject]:
    events = read_latest_events(kube, namespace, "type=Warning", clock.now())
    return {event["involvedObject"].get("uid", ""): event for event in events}

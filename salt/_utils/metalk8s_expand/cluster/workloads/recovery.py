"""Observe the workloads whose Pods a run evicts, before and after their eviction."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from metalk8s_expand.cluster.nodes.drain_rules import format_pod_name, get_pod_identity
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import admission, owners, recovery_rules
from metalk8s_expand.cluster.workloads.owners import Owner
from metalk8s_expand.cluster.workloads.recovery_rules import Baseline, UnrecoveredWorkloadData
from metalk8s_expand.cluster.workloads.replicas import Delay, State
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.events import read_latest_events
from metalk8s_expand.platform.kubernetes.types import PodObject


@dataclass(frozen=True)
class _Watched:
    selector: str
    baseline: Baseline
    # One of the evicted Pods, unless an earlier run has evicted them.
    sample: PodObject | None
    # The node of each Pod to evict, by UID.
    evicted: dict[str, str] = field(default_factory=dict)


class RecoveryWatch:
    """The workloads of one run. A request that fails never raises an error here."""

    def __init__(self) -> None:
        self._watched: dict[Owner, _Watched] = {}
        # The nodes that are being removed. A Pod that returns to one of them has not recovered.
        self.departing: set[str] = set()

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
            baseline = recovery_rules.build_baseline(groups[owner], replicas.get(owner))
            self._watched[owner] = _Watched(selector, baseline, groups[owner][0])
        for owner in groups.keys() & self._watched.keys():
            for pod in groups[owner]:
                self._watched[owner].evicted[get_pod_identity(pod)] = pod["spec"]["nodeName"]

    def resume(self, kube: Kube, entries: Iterable[UnrecoveredWorkloadData], clock: Clock) -> None:
        """Watch the workloads that an earlier run has reported, until they have all replicas."""
        nodes = {
            Owner(each["namespace"], each["api_version"], each["kind"], each["name"]): each["nodes"]
            for each in entries
        }
        objects = owners.request_each(partial(owners.read_owner, kube), nodes, clock)
        for owner, names in nodes.items():
            obj = None if owner.is_custom else objects.get(owner)
            selector = owners.build_selector(obj, owners.get_template(obj))
            baseline = recovery_rules.build_baseline((), None)
            # The UIDs of those Pods are unknown, so the names of their nodes stand in for them.
            self._watched[owner] = _Watched(
                selector, baseline, None, {name: name for name in names}
            )

    def find_unrecovered(
        self, kube: Kube, clock: Clock, pods: Iterable[PodObject] | None = None
    ) -> list[UnrecoveredWorkloadData]:
        """Look once at the workloads of these Pods, or at all."""
        selected = self._watched if pods is None else owners.group_by_owner(pods)
        selectors = {
            each: self._watched[each].selector for each in selected if each in self._watched
        }
        replicas = _list_replicas(kube, selectors, clock)
        # An owner can only want fewer Pods than were counted, so most need not be read.
        doubtful = [
            owner
            for owner in replicas
            if self._watched[owner].baseline.ready is None
            or self._is_short(owner, {}, replicas[owner])
        ]
        objects = owners.request_each(partial(owners.read_owner, kube), doubtful, clock)
        short = {
            owner: obj
            for owner in doubtful
            if (obj := objects.get(owner, {})) is not None
            if self._is_short(owner, obj, replicas[owner])
        }
        namespaces = [owner.namespace for owner in short]
        warnings = owners.request_each(partial(_read_warnings, kube, clock), namespaces, clock)

        def explain(owner: Owner) -> Delay:
            events = warnings.get(owner.namespace, {})
            return self._explain(kube, owner, short[owner], replicas[owner], events)

        delays = owners.request_each(explain, short, clock)
        unknown = Delay(State.UNKNOWN, "the API did not respond")
        return [
            self._build_entry(owner, delays.get(owner, unknown))
            for owner in selectors
            if owner in short or owner not in replicas
        ]

    def _is_short(self, owner: Owner, obj: JsonObject, pods: Sequence[PodObject]) -> bool:
        watched = self._watched[owner]
        # A drain that fails leaves some Pods in place.
        staying = {get_pod_identity(pod) for pod in pods if not is_terminating(pod)}
        left = watched.evicted.keys() - staying
        counted = [pod for pod in pods if not self._has_returned(watched, pod)]
        return recovery_rules.count_missing(watched.baseline, left, counted, obj) > 0

    def _has_returned(self, watched: _Watched, pod: PodObject) -> bool:
        is_new = watched.sample is not None and get_pod_identity(pod) not in watched.baseline.known
        return is_new and pod["spec"].get("nodeName") in self.departing

    def _explain(
        self,
        kube: Kube,
        owner: Owner,
        obj: JsonObject,
        pods: Sequence[PodObject],
        warnings: Mapping[str, JsonObject],
    ) -> Delay:
        watched = self._watched[owner]
        for pod in pods:
            if self._has_returned(watched, pod) and not is_terminating(pod):
                reason = f"Pod {format_pod_name(pod)} has returned to the departing node"
                return Delay(State.UNSCHEDULABLE, reason)
        delay = recovery_rules.explain_shortage(watched.baseline, pods, obj, warnings)
        # The evicted Pod may have used the quota up, and its controller retries with a backoff.
        sample = watched.sample if admission.QUOTA_MARKER in delay.reason else None
        if sample and admission.try_replacement(kube, owner, obj, sample) == "":
            return Delay(State.STARTING, "its quota has room again, and its controller retries")
        return delay

    def _build_entry(self, owner: Owner, delay: Delay) -> UnrecoveredWorkloadData:
        return {
            "api_version": owner.api_version,
            "kind": owner.kind,
            "namespace": owner.namespace,
            "name": owner.name,
            "nodes": sorted(set(self._watched[owner].evicted.values())),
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

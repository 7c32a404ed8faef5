"""Judge whether a workload has recovered from a drain, whatever its kind.

It has if as many of its Pods are Ready as before, unless its owner wants fewer by now. Pods are
counted, because the owner's status is stale if its controller is down.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any, TypedDict

from metalk8s_expand.cluster.nodes.drain_rules import get_pod_identity
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.replicas import Delay, State, explain_pod, is_ready, quote
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.problems import Problem, label_with_node

REJECTED_CODE = "workload-will-not-return"
NOT_RECOVERED_CODE = "workload-not-recovered"
STARTING_CODE = "workload-starting"
# The conditions with which controllers say that they cannot create or run a Pod.
_FAILURE_CONDITIONS = ("ReplicaFailure", "Failed", "FailureTarget")
# Custom controllers also set these while a Pod is starting.
_TROUBLE_CONDITIONS = ("Degraded", "Stalled")

Json = Mapping[str, Any]


class UnrecoveredWorkloadData(TypedDict):
    """A workload that has not recovered from a drain, as it appears in JSON output."""

    api_version: str
    kind: str
    namespace: str
    name: str
    # The nodes that it was evicted from.
    nodes: list[str]
    # A ``State``.
    state: str
    reason: str


@dataclass(frozen=True)
class Baseline:
    """The UIDs of a workload's Pods before its first eviction."""

    known: frozenset[str]
    # None if the other Pods could not be listed. All replicas then count as Ready.
    ready: frozenset[str] | None
    succeeded: frozenset[str]


def build_baseline(evicted: Sequence[PodObject], pods: Sequence[PodObject] | None) -> Baseline:
    known = _collect_uids([*evicted, *(pods or ())])
    if pods is None:
        return Baseline(known, None, frozenset())
    return Baseline(
        known, _collect_uids(filter(_is_up, pods)), _collect_uids(filter(_has_succeeded, pods))
    )


def count_missing(
    baseline: Baseline, left: Set[str], pods: Sequence[PodObject], owner: Json
) -> int:
    """Return how many Ready Pods the workload lacks. ``left`` has the UIDs of the evicted ones."""
    spec = owner["spec"] if isinstance(owner.get("spec"), dict) else {}
    is_complete = any(each["type"] == "Complete" for each in _list_true_conditions(owner))
    if is_complete or spec.get("suspend") or not left:
        return 0
    present = [pod for pod in pods if not is_terminating(pod)]
    working = _collect_uids(pod for pod in present if is_ready(pod) or _has_succeeded(pod))
    working -= baseline.succeeded
    wanted = spec.get("replicas", spec.get("parallelism"))
    unmet = wanted - len(working) if isinstance(wanted, int) else None
    if baseline.ready is None:
        return max(0, len(left) - len(working) if unmet is None else unmet)
    # A sibling that has become Ready in the meantime replaces no evicted Pod.
    replacements = working - baseline.known
    lost = (baseline.ready | (left & baseline.known)) - working
    missing = len(lost) - len(replacements)
    return max(0, missing if unmet is None else min(missing, unmet))


def explain_shortage(
    baseline: Baseline, pods: Sequence[PodObject], owner: Json, warnings: Mapping[str, Json]
) -> Delay:
    """Return why a workload lacks Pods. ``warnings`` has the latest Warning event of each UID."""
    waiting = [pod for pod in pods if not (is_ready(pod) or _has_succeeded(pod))]
    delays = {
        get_pod_identity(pod): explain_pod(pod, warnings.get(get_pod_identity(pod)))
        for pod in waiting
        if not is_terminating(pod)
    }
    new = [delay for uid, delay in delays.items() if uid not in baseline.known]
    conditions = _list_true_conditions(owner)
    if failures := [each for each in conditions if each["type"] in _FAILURE_CONDITIONS]:
        return Delay(State.NOT_CREATED, quote(failures[0]))
    if new:
        return next((delay for delay in new if delay.state is not State.STARTING), new[0])
    if event := warnings.get((owner.get("metadata") or {}).get("uid", "")):
        return Delay(State.NOT_CREATED, quote(event))
    if owner.get("kind") == "Job" and (owner.get("status") or {}).get("failed"):
        return Delay(State.STARTING, "a Job waits before it replaces a failed Pod")
    # A StatefulSet creates no Pod while an earlier one is unready, or the old one still exists.
    obstacles = [delay.reason for delay in delays.values()]
    obstacles += ["an old Pod is still terminating" for pod in pods if is_terminating(pod)]
    obstacles += [quote(each) for each in conditions if each["type"] in _TROUBLE_CONDITIONS]
    reason = "; ".join(["its controller has created no Pod", *obstacles[:1]])
    return Delay(State.NOT_CREATED, reason)


def describe_workload(entry: UnrecoveredWorkloadData) -> Problem:
    workload = f"{entry['kind']} {entry['namespace']}/{entry['name']}"
    node = entry["nodes"][0]
    if entry["state"] == State.STARTING:
        return label_with_node(
            STARTING_CODE, node, f"{workload} is still starting: {entry['reason']}"
        )
    verb = "may not have" if entry["state"] == State.UNKNOWN else "has not"
    message = f"{workload} {verb} recovered from its eviction: {entry['reason']}"
    return label_with_node(NOT_RECOVERED_CODE, node, message)


def _collect_uids(pods: Iterable[PodObject]) -> frozenset[str]:
    return frozenset(map(get_pod_identity, pods))


def _is_up(pod: PodObject) -> bool:
    return is_ready(pod) and not is_terminating(pod)


def _has_succeeded(pod: PodObject) -> bool:
    return (pod.get("status") or {}).get("phase") == "Succeeded"


def _list_true_conditions(owner: Json) -> list[Json]:
    status = owner.get("status")
    conditions = status.get("conditions") if isinstance(status, dict) else None
    return [
        each
        for each in (conditions if isinstance(conditions, list) else ())
        if isinstance(each, dict) and each.get("status") == "True" and "type" in each
    ]

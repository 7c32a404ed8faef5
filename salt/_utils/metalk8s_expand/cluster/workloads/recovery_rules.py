"""Judge whether a workload has recovered from a drain, whatever its kind.

It has if as many of its Pods stay Ready as before, unless its owner wants fewer by now. Pods are
counted, because the owner's status is stale if its controller is down.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, TypedDict

from metalk8s_expand.cluster.nodes import cordon
from metalk8s_expand.cluster.nodes.health import is_ready
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause
from metalk8s_expand.cluster.workloads.drain_rules import (
    Owner,
    explain_pod,
    get_pod_identity,
    has_finished,
    quote,
)
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode, build_loss, format_scope
from metalk8s_expand.cluster.workloads.readiness import MIN_READY_S, has_stayed_up
from metalk8s_expand.platform.kubernetes.objects import (
    JsonMapping,
    NodeObject,
    PodObject,
    get_annotations,
)
from metalk8s_expand.platform.messages import Notice
from metalk8s_expand.platform.sanitize import sanitize

NOT_RECOVERED_CODE = "workload-not-recovered"
# Holds a ``Disturbance``. Without it, repeating a command would find an empty node, and wipe it.
DISTURBANCE_ANNOTATION = "metalk8s-expand.scality.com/evicted"
# The conditions with which controllers say that they cannot create or run a Pod.
_FAILURE_CONDITIONS = ("ReplicaFailure", "Failed", "FailureTarget", "Degraded", "Stalled")
_NAMESPACE = re.compile(r"[a-z0-9-]+")


class UnrecoveredWorkloadData(TypedDict):
    """A workload that has not recovered from a drain, as it appears in JSON output."""

    api_version: str
    kind: str
    namespace: str
    name: str
    # The nodes whose drains have disturbed it.
    nodes: list[str]
    reason: str


class Baseline(NamedTuple):
    """How a workload was before a drain."""

    # Selects at least its Pods.
    selector: str
    working: int
    # False if its loss is accepted.
    is_awaited: bool = True
    # How many of the working Pods an approved plan gives up.
    spare: int = 0
    # How long a Pod must have been Ready to count.
    ready_s: int = MIN_READY_S

    def without_wait(self) -> Baseline:
        """Return a copy for a single look, in which a Pod counts as soon as it is Ready."""
        return self._replace(ready_s=0)


@dataclass
class Disturbance:
    """The workloads that the drain of one node has disturbed."""

    # Preemptions up to this time have been looked at, or are none of the drain's business.
    checked_until: float
    # A record ends with the cordon under which it was made: see ``describe_external_cordon``.
    cordoned_by: str | None = None
    workloads: dict[Owner, Baseline] = field(default_factory=dict)

    @property
    def awaited(self) -> dict[Owner, Baseline]:
        return {
            owner: each._replace(working=each.working - each.spare, spare=0)
            for owner, each in self.workloads.items()
            if each.is_awaited
        }

    def serialize(self) -> str:
        workloads = [[*owner, *baseline] for owner, baseline in self.workloads.items()]
        return json.dumps([self.checked_until, self.cordoned_by, workloads], separators=(",", ":"))


def load_disturbance(node_obj: NodeObject, is_open: bool = False) -> Disturbance | None:
    """Return the record of an unfinished drain. A kubelet can write anything there.

    It ends with its cordon, unless the journal shows that its operation ``is_open``.
    """
    try:
        checked_until, cordoned_by, entries = json.loads(
            get_annotations(node_obj)[DISTURBANCE_ANNOTATION]
        )
        workloads = {
            Owner(*map(sanitize, each[:4])): _parse_baseline(*each[4:]) for each in entries
        }
        record = Disturbance(float(checked_until), cordoned_by, workloads)
    except (KeyError, TypeError, ValueError, OverflowError, RecursionError):
        return None
    is_current = cordoned_by == cordon.describe_external_cordon(node_obj)
    is_valid = all(_NAMESPACE.fullmatch(owner.namespace) for owner in workloads)
    has_own_cordon = cordon.is_cordoned(node_obj) and is_current
    return record if is_valid and (is_open or has_own_cordon) else None


def _parse_baseline(selector: object, working: int, is_awaited: object, *numbers: int) -> Baseline:
    return Baseline(str(selector), int(working), bool(is_awaited), *map(int, numbers))


def count_ready_s(owner: JsonMapping) -> int:
    seconds = _get_mapping(owner, "spec").get("minReadySeconds")
    return max(MIN_READY_S, seconds if isinstance(seconds, int) else 0)


def is_short(baseline: Baseline, pods: Sequence[PodObject], owner: JsonMapping, now: float) -> bool:
    needed = baseline.working
    if (wanted := _count_wanted(owner)) is not None:
        needed = min(needed, wanted + sum(map(has_succeeded, pods)))
    # A Pod that runs to completion may never be seen Ready.
    return (
        sum(has_stayed_up(pod, now, baseline.ready_s) or has_succeeded(pod) for pod in pods)
        < needed
    )


def _count_wanted(owner: JsonMapping) -> int | None:
    spec, status = _get_mapping(owner, "spec"), _get_mapping(owner, "status")
    is_complete = any(each["type"] == "Complete" for each in _list_true_conditions(owner))
    if is_complete or spec.get("suspend"):
        return 0
    if owner.get("apiVersion") == "batch/v1":
        # Without a number of completions, a Job starts no Pod after the first success.
        succeeded, parallelism = status.get("succeeded", 0), spec.get("parallelism", 1)
        left = spec.get("completions", 0 if succeeded else parallelism) - succeeded
        return int(max(0, min(parallelism, left)))
    return spec["replicas"] if isinstance(spec.get("replicas"), int) else None


def explain_shortage(
    pods: Sequence[PodObject], owner: JsonMapping, warnings: Mapping[str, JsonMapping]
) -> str:
    """Return why a workload lacks Pods. ``warnings`` has the latest Warning event of each UID."""
    for condition in _list_true_conditions(owner):
        if condition["type"] in _FAILURE_CONDITIONS:
            return quote(condition)
    unready = [pod for pod in pods if not (is_ready(pod) or has_succeeded(pod))]
    if waiting := [pod for pod in unready if not is_terminating(pod)]:
        # An older one may have been broken all along.
        pod = max(waiting, key=lambda pod: (not has_finished(pod), _get_creation(pod)))
        return explain_pod(pod, warnings.get(get_pod_identity(pod)))
    if event := warnings.get(_get_mapping(owner, "metadata").get("uid", "")):
        return quote(event)
    if any(map(is_terminating, pods)):
        return "an old Pod is still terminating"
    return "nothing has created a new Pod"


def build_shortage_loss(node: str, workload: Owner, reason: str) -> Loss:
    scope = format_scope(workload)
    hint = f"repair it, or add accept_loss={scope}"
    wait = BlockedPod(scope, Cause.REPLICA, f"it lacks a Pod since a drain: {reason}", hint)
    return build_loss(LossCode.WORKLOAD, node, workload, "lacks Pods", detail=reason, wait=wait)


def describe_shortage(workload: Owner, reason: str) -> Notice:
    return Notice(NOT_RECOVERED_CODE, f"{workload} has not recovered: {reason}")


def _get_creation(pod: PodObject) -> str:
    return pod["metadata"].get("creationTimestamp", "")


def has_succeeded(pod: PodObject) -> bool:
    return (pod.get("status") or {}).get("phase") == "Succeeded" and not is_terminating(pod)


def _get_mapping(owner: JsonMapping, key: str) -> JsonMapping:
    value = owner.get(key)
    return value if isinstance(value, dict) else {}


def _list_true_conditions(owner: JsonMapping) -> list[JsonMapping]:
    conditions = _get_mapping(owner, "status").get("conditions")
    return [
        each
        for each in (conditions if isinstance(conditions, list) else ())
        if isinstance(each, dict) and each.get("status") == "True" and "type" in each
    ]

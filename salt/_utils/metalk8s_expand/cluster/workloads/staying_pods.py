"""The Pods that stay on a node while it reboots, because moving them would lose something."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import drain_rules, recovery_rules
from metalk8s_expand.cluster.workloads.blocked_pods import Cause
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name, get_workload, is_up
from metalk8s_expand.cluster.workloads.loss_rules import (
    Departure,
    Loss,
    find_pod_losses,
    format_scope,
    is_at_risk,
)
from metalk8s_expand.cluster.workloads.placement import matches_labels
from metalk8s_expand.cluster.workloads.prediction import find_losses, predict_losses
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    NodeObject,
    PodObject,
    Toleration,
    get_labels,
    get_name,
    get_uid,
)
from metalk8s_expand.platform.messages import Command, Hint, Problem

OUTAGE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
# A week, which is added to each toleration shorter than ``MAX_EXTENDED_S``. Nobody would choose
# the sum, so the original value needs no record.
EXTENSION_S = 7 * 24 * 3600 + 17
MAX_EXTENDED_S = 4 * 3600


class Split(NamedTuple):
    staying: list[PodObject]
    # What the eviction of the others loses.
    losses: list[Loss]


def select_movable(pods: Sequence[PodObject]) -> list[PodObject]:
    """Return the running Pods, except static ones and those of DaemonSets."""
    return list(filter(is_at_risk, drain_rules.select_pods_to_evict(pods)))


def split_pods(
    kube: Kube,
    node: NodeObject,
    pods: Sequence[PodObject],
    nodes: Sequence[NodeObject],
    clock: Clock,
) -> Split:
    """A Pod stays if a removal would need consent for it, unless the reboot would end it, too."""
    name, pods = get_name(node), select_movable(pods)
    others = [each for each in nodes if get_name(each) != name]
    departure = Departure(node, pods)
    prediction = predict_losses(kube, [departure], others, clock)
    losses = prediction.losses[name]
    harmed = {loss.scope for loss in losses if loss.needs_consent and not loss.wait}
    # A restart counts against a Job's limit like an eviction, so the drain waits for such a Job.
    harmed -= {loss.scope for loss in losses if loss.wait and loss.wait.cause is Cause.JOB}
    stuck = {*prediction.preemptors, *(each["pod"] for each in prediction.unschedulable)}
    staying = [
        pod
        for pod in pods
        if format_scope(get_workload(pod)) in harmed or format_pod_name(pod) in stuck
        if pod["spec"].get("restartPolicy") != "Never"
    ]
    leaving = replace(departure, pods=[pod for pod in pods if pod not in staying], returns=True)
    shortages = [loss for loss in losses if loss.wait and loss.wait.cause is Cause.REPLICA]
    return Split(staying, find_losses(kube, leaving, lambda: others) + shortages)


def match_budgets(kube: Kube, pods: Sequence[PodObject]) -> list[tuple[PodObject, JsonObject]]:
    """Pair the Pods with each disruption budget that selects them."""

    @cache
    def list_budgets(namespace: str) -> list[JsonObject]:
        return kube.list_all(f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets")

    return [
        (pod, budget)
        for pod in pods
        for budget in list_budgets(pod["metadata"]["namespace"])
        if (selector := budget["spec"].get("selector")) is not None
        and matches_labels(selector, get_labels(pod))
    ]


def find_budget_problems(kube: Kube, pods: Sequence[PodObject]) -> list[Problem]:
    """A trial eviction cannot tell this, because it knows nothing of the Pods beside it."""
    pairs = match_budgets(kube, list(filter(is_up, pods)))
    budgets = {get_uid(budget): budget for _, budget in pairs}
    problems = []
    for uid, count in Counter(get_uid(budget) for _, budget in pairs).items():
        metadata, status = budgets[uid]["metadata"], budgets[uid].get("status") or {}
        is_current = status.get("observedGeneration") == metadata.get("generation")
        allowed = status.get("disruptionsAllowed", 0) if is_current else 0
        if count > allowed:
            message = Hint(
                f"the disruption budget {metadata['namespace']}/{metadata['name']} allows {allowed}"
                f" of its Pods to be down, and the reboot stops {count} that cannot move; relax it,"
                " or add replicas; on the bootstrap node: ",
                Command(f"kubectl get poddisruptionbudgets --namespace {metadata['namespace']}"),
            )
            problems.append(Problem("disruption-budget", message))
    return problems


def extend_tolerations(kube: Kube, pods: Sequence[PodObject], is_extended: bool) -> None:
    """Keep Kubernetes from deleting Pods after five minutes, in which many servers do not boot."""
    for pod in pods:
        current = pod["spec"].get("tolerations") or []
        wanted = [_extend(each, is_extended) for each in current]
        if wanted != current:
            path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{get_name(pod)}"
            patch = {"metadata": {"uid": get_uid(pod)}, "spec": {"tolerations": wanted}}
            kube.merge_patch(path, patch)


def _extend(toleration: Toleration, is_extended: bool) -> Toleration:
    seconds = toleration.get("tolerationSeconds")
    if seconds is None or toleration.get("key") not in (*OUTAGE_TAINTS, None):
        return toleration
    original = max(0, seconds - EXTENSION_S if seconds >= EXTENSION_S else seconds)
    if original >= MAX_EXTENDED_S:
        return toleration
    return {**toleration, "tolerationSeconds": original + EXTENSION_S * is_extended}


def name_pods_at_risk(node: str, pods: Sequence[PodObject]) -> dict[str, str]:
    at_risk = [pod for pod in select_movable(pods) if any(find_pod_losses(node, pod))]
    return {get_uid(pod): format_pod_name(pod) for pod in at_risk}


def identify_containers(pods: Sequence[PodObject]) -> dict[str, str]:
    """Return the end of a container's ID for each Ready Pod, by UID."""
    containers = {}
    for pod in filter(is_up, pods):
        first, *_ = pod["status"].get("containerStatuses") or [{}]
        containers[get_uid(pod)] = first.get("containerID", "")[-8:]
    return containers


def find_unrestarted(node: str, pods: Sequence[PodObject], before: Mapping[str, str]) -> list[Loss]:
    """``before`` is from ``identify_containers``. A Pod's old status outlasts the reboot."""
    current = identify_containers(pods)
    losses = []
    for pod in pods:
        uid = get_uid(pod)
        is_replaced = drain_rules.has_finished(pod) and drain_rules.find_controller(pod)
        is_stale = bool(current.get(uid)) and current[uid] == before.get(uid)
        is_down = not (recovery_rules.is_working(pod) or is_replaced or is_terminating(pod))
        if is_stale or (uid in before and is_down):
            reason = f"Pod {format_pod_name(pod)} has not restarted yet"
            reason = reason if is_stale else drain_rules.explain_pod(pod)
            losses.append(recovery_rules.build_shortage_loss(node, get_workload(pod), reason))
    return losses

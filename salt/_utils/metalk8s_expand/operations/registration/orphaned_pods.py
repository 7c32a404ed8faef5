"""Wait for the Pods of a deleted Node to disappear, before a new Node takes its name.

Pods are bound to a name. Kubernetes deletes them about a minute after their Node, but only if no
Node has that name by then. Otherwise the new kubelet would start them without their local data.

See ``gcOrphaned`` in
https://github.com/kubernetes/kubernetes/blob/003e86297d18/pkg/controller/podgc/gc_controller.go
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, explain_deletion
from metalk8s_expand.cluster.workloads.drain_rules import (
    format_pod_name,
    get_pod_identity,
    select_pods_to_evict,
)
from metalk8s_expand.cluster.workloads.owners import request_each
from metalk8s_expand.platform.clock import Clock, Task, Wait, poll_problems
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.kubernetes.client import Kube, find_rejection
from metalk8s_expand.platform.kubernetes.objects import PodObject
from metalk8s_expand.platform.messages import Hint, Notice, label_with_node, to_notice
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import StepName

# This leaves time for the election of another controller manager.
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 2.0
# An explanation takes a request for each Pod, which a webhook can delay.
EXPLANATION_INTERVAL_S = 60.0


def wait_for_orphaned_pods(run: RunContext, name: str) -> Task[None]:
    """Wait until the workloads that are bound to this name are gone. No Node may have the name."""
    kube = run.cluster.kube
    # A controller may keep binding new Pods to the name. Those never ran on the old node.
    orphans = {get_pod_identity(pod) for pod in _list_workloads(kube, name)}
    if not orphans:
        return

    blocked: list[BlockedPod] = []
    explain_at = 0.0

    def find_problems() -> list[Notice]:
        nonlocal blocked, explain_at
        run.ensure_not_stopped()
        pods = [pod for pod in _list_workloads(kube, name) if get_pod_identity(pod) in orphans]
        if not pods or kube.node(name):
            return []
        if run.clock.monotonic() >= explain_at:
            with run.keep_alive():
                blocked = _find_undeletable(kube, pods, run.base_clock)
            explain_at = run.clock.monotonic() + EXPLANATION_INTERVAL_S
        remaining = [format_pod_name(pod) for pod in pods]
        if problems := [each.problem for each in blocked if each.pod in remaining]:
            return problems
        names = format_first_names(remaining)
        message = f"kube-controller-manager has yet to delete these Pods of the old node: {names}"
        return [to_notice(message)]

    wait = Wait(
        "the Pods of the old node to be deleted",
        TIMEOUT_S,
        interval=POLL_INTERVAL_S,
        node=name,
        code="old-pods-remain",
        hint="resolve what keeps these Pods, and run the same command again",
    )
    notice = WaitNotice(run.progress, run.clock, name, StepName.REGISTER)
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)


def predict_remaining_pods(
    kube: Kube, names: Collection[str], removed: str, clock: Clock
) -> list[Notice]:
    """Return a warning for each Pod that would hold up the new Node of one of these names.

    ``removed`` names a node that the run removes first. That evicts its Pods, so that no webhook
    for deletions sees them.
    """
    pods_by_node = request_each(partial(_list_workloads, kube), names, clock)
    warnings = []
    for name in names:
        pods = pods_by_node.get(name, [])
        for blocked in _find_undeletable(kube, pods, clock, is_evicted=name == removed):
            message = Hint("the run will wait for a Pod of the old node. ", blocked.problem)
            warnings.append(label_with_node("old-pods-remain", name, message))
    return warnings


def _find_undeletable(
    kube: Kube, pods: Sequence[PodObject], clock: Clock, is_evicted: bool = False
) -> list[BlockedPod]:
    def try_deletion(pod_name: str) -> str | None:
        path = "/api/v1/namespaces/{}/pods/{}".format(*pod_name.split("/"))
        return find_rejection(kube, "DELETE", path, {"gracePeriodSeconds": 0})

    names = [] if is_evicted else map(format_pod_name, pods)
    rejections = request_each(try_deletion, names, clock)
    explanations = (explain_deletion(pod, rejections.get(format_pod_name(pod))) for pod in pods)
    return list(filter(None, explanations))


def _list_workloads(kube: Kube, name: str) -> list[PodObject]:
    pods = select_pods_to_evict(kube.list_cached_pods(name))
    return [pod for pod in pods if _has_started(pod)]


def _has_started(pod: PodObject) -> bool:
    """A Pod that was bound after the old node died has no data."""
    status = pod.get("status") or {}
    return status.get("phase") != "Pending" or "startTime" in status

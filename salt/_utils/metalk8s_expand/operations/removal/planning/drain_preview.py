"""Find the Pods that would hold up a drain that started now. Nothing is changed."""

from __future__ import annotations

from contextlib import closing

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.heartbeats import KubeletMonitor
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads import blocked_pods
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause
from metalk8s_expand.cluster.workloads.drain_rules import format_pod_name, select_pods_to_evict
from metalk8s_expand.cluster.workloads.eviction import Evictions, explain_rejections
from metalk8s_expand.operations.removal.planning.plan import NodeRemovalPlan
from metalk8s_expand.platform.clock import Clock, Task
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import PodObject


def predict_blocked_pods(
    kube: Kube, plan: NodeRemovalPlan, timeout_s: float, clock: Clock
) -> Task[list[BlockedPod]]:
    inventory, accepted = plan.inventory, {loss.name for loss in plan.accepted_losses}
    waits = (loss.wait for loss in inventory.losses if loss.wait and loss.scope not in accepted)
    blocked = {each.pod: each for each in waits}
    pods = {format_pod_name(pod): pod for pod in select_pods_to_evict(inventory.pods)}
    running = [pod for name, pod in pods.items() if name not in blocked and not is_terminating(pod)]
    with closing(Evictions(kube, running, dry_run=True)) as evictions:
        evictions.wait()
    blocked |= {each.pod: each for each in explain_rejections(kube, evictions.results).values()}

    evictable = (pod for name, pod in pods.items() if name not in blocked)
    slow = [each for pod in evictable if (each := _predict_delay(pod, timeout_s, clock.now()))]
    # The drain does not wait for Pods to terminate if the kubelet is dead. If the Node is not
    # Ready, it only waits until their grace period is over.
    if slow and not (yield from KubeletMonitor(kube, plan.name, clock).wait_for_renewal()):
        slow = []
    if health.find_ready_problems(inventory.node or {}):
        slow = [each for each in slow if each.cause is Cause.GRACE_PERIOD]
    return [*blocked.values(), *slow]


def _predict_delay(pod: PodObject, timeout_s: float, now: float) -> BlockedPod | None:
    if not is_terminating(pod):
        return blocked_pods.predict_slow_termination(pod, timeout_s)
    blocked = blocked_pods.explain_termination(pod, blocked_pods.compute_grace_left_s(pod, now))
    return blocked if blocked.wait_s > timeout_s else None

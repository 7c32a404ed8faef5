"""Release the Pods and volumes of a dead node, with Kubernetes's non-graceful node shutdown.

Without the taint, Kubernetes waits six minutes for the kubelet to unmount a volume. The taint only
works while the Node exists, so the removal must not continue before the volumes are detached.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.cluster.workloads.recovery_rules import Disturbance
from metalk8s_expand.operations.removal import safety_checks
from metalk8s_expand.operations.removal.drain import steps
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.kubernetes import client
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_uid
from metalk8s_expand.runs.drain import POLL_INTERVAL_S
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import StepName

# If their eviction fails, the Pods wait for garbage collection, which runs every 20 seconds.
PODS_TIMEOUT_S = 45.0


def mark_out_of_service(removal: Removal, step: StepName = StepName.OUT_OF_SERVICE) -> Task[str]:
    """Taint the Node, and wait until its workloads can start elsewhere."""
    volumes = removal.batch.attachments.read().get(removal.name, [])
    if step is StepName.OUT_OF_SERVICE:
        _watch_workloads(removal)
    limit = client.TimeLimit(safety_checks.CHECK_TIMEOUT_S, removal.run.clock)
    if not client.retry_on_conflict(lambda: _add_taint(removal), limit):
        return NOTHING_TO_DO
    pod_count = yield from _delete_pods(removal, step)
    summary = f"{format_count(pod_count, 'Pod')} deleted"
    if (yield from steps.wait_for_volumes(removal, step)) and volumes:
        summary += f", {format_count(len(volumes), 'volume')} detached"
    return summary


def _watch_workloads(removal: Removal) -> None:
    """Let the report name the released workloads that do not come back. Nothing waits for them."""
    run, pods = removal.run, removal.inventory.pods
    with removal.batch.attempt(f"the check of the workloads of {removal.name}"), run.keep_alive():
        run.workloads.add_baselines(
            run.cluster.kube,
            removal.name,
            Disturbance(run.clock.now()),
            pods,
            run.base_clock,
            is_dead=True,
        )


def release_leftovers(removal: Removal) -> Task[None]:
    """Release what the kubelet of a wiped host has not, before the deletion of its Node."""
    is_wiped = not removal.plan.has_step(StepName.OUT_OF_SERVICE)
    if is_wiped and removal.inventory.presence.is_deployed and _has_leftovers(removal):
        yield from mark_out_of_service(removal, StepName.NODE)


def _has_leftovers(removal: Removal) -> bool:
    if _list_workloads(removal):
        return True
    # With a working kubelet, the drain has already waited for the volumes that can detach.
    was_unready = health.find_ready_problems(removal.inventory.node or {})
    return bool(was_unready and removal.batch.attachments.read().get(removal.name))


def _add_taint(removal: Removal) -> bool:
    """Add the out-of-service taint, and return whether the planned Node still exists."""
    kube = removal.run.cluster.kube
    with removal.record_departure():
        safety_checks.ensure_machine_is_down(removal)
        node = kube.node(removal.name)
    if node is None or get_uid(node) != get_uid(removal.inventory.node or {}):
        return False
    if patch := manifest.build_out_of_service_patch(node):
        return kube.merge_patch_node(removal.name, patch) is not None
    return True


def _delete_pods(removal: Removal, step: StepName) -> Task[int]:
    """Delete the workloads without waiting for garbage collection, and return their number.

    The taint starts their termination, after which no disruption budget blocks an eviction.
    """
    run = removal.run
    deadline = run.clock.monotonic() + PODS_TIMEOUT_S
    notice = WaitNotice(run.progress, run.clock, removal.name, step)
    pods = _list_workloads(removal)
    # A controller may keep binding new Pods to the node.
    selected = set(map(drain_rules.get_pod_identity, pods))
    while pods and run.clock.monotonic() < deadline:
        run.ensure_not_stopped()
        safety_checks.ensure_safe_to_continue(removal)
        if (yield from steps.evict_without_grace(removal, pods)):
            notice.update(f"waiting for Kubernetes to delete {format_count(len(pods), 'Pod')}")
        yield POLL_INTERVAL_S
        pods = [
            pod for pod in _list_workloads(removal) if drain_rules.get_pod_identity(pod) in selected
        ]
    if pods:
        removal.batch.notes.append(steps.describe_unevicted(removal.name, pods))
    else:
        removal.batch.released.add(removal.name)
    return len(selected) - len(pods)


def _list_workloads(removal: Removal) -> list[PodObject]:
    pods = drain_rules.select_pods_to_evict(removal.run.cluster.kube.list_node_pods(removal.name))
    # A Pod that only waits for its finalizers has been deleted as far as possible.
    return [pod for pod in pods if pod["metadata"].get("deletionGracePeriodSeconds") != 0]

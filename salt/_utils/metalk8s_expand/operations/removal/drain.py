"""Cordon and drain a departing node, or release the Pods and volumes of a dead one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

from metalk8s_expand.cluster.nodes import health, manifest
from metalk8s_expand.cluster.workloads import drain_rules
from metalk8s_expand.cluster.workloads.eviction import Evictions
from metalk8s_expand.cluster.workloads.recovery_rules import Disturbance
from metalk8s_expand.operations.drain import MAX_EVICTION_BLOCK_S, POLL_INTERVAL_S
from metalk8s_expand.operations.registration import node_registration
from metalk8s_expand.operations.removal import safety_checks
from metalk8s_expand.operations.removal.operation import Removal
from metalk8s_expand.platform.clock import Pending, Task, Wait, collect_problems, poll
from metalk8s_expand.platform.console.formatting import format_count, format_first_names
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.platform.kubernetes import client
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_uid
from metalk8s_expand.platform.messages import GENERAL_CODE, Hint, Notice, join_hints, to_notice
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.steps import StepName

# A controller detaches a volume within seconds after its Pod has exited. A volume of a DaemonSet
# stays attached as long as its Node exists.
DETACH_TIMEOUT_S = 90.0
# Garbage collection would soon do the same, so a slow webhook is not worth waiting for.
FORCED_EVICTION_TIMEOUT_S = 10.0

# If their eviction fails, the Pods wait for garbage collection, which runs every 20 seconds.
PODS_TIMEOUT_S = 45.0


def cordon_node(removal: Removal) -> str:
    kube, planned = removal.run.cluster.kube, removal.inventory.node
    node = kube.node(removal.name)
    is_other = planned and node and get_uid(node) != get_uid(planned)
    # The intent is about the planned Node, so it would not explain a cordon on another one.
    if is_other and not manifest.is_self_registered(node or {}):
        raise node_registration.build_deletion_error(removal.name)
    has_cordoned = node and node_registration.cordon(kube, removal.name, get_uid(node))
    return "cordoned" if has_cordoned else NOTHING_TO_DO


def drain_node(removal: Removal) -> Task[str]:
    """Evict the node's Pods, and wait until their volumes are detached and their workloads work."""
    safety_checks.ensure_not_called_off(removal)
    drain = removal.drain
    summary = yield from drain.evict()
    if drain.abandoned:
        # Their volumes stay mounted until the host is reset.
        names = format_first_names(sorted(map(drain_rules.format_pod_name, drain.abandoned)))
        note = f"the kubelet of {removal.name} could not stop these Pods before the wipe: {names}"
        removal.batch.notes.append(to_notice(note))
    else:
        yield from wait_for_volumes(removal, StepName.DRAIN)
    yield from drain.wait_for_recovery()
    return summary


def evict_daemon_set_pods(removal: Removal) -> Task[None]:
    """Evict the DaemonSet Pods of a node whose kubelet has stopped, without a grace period.

    They would stay Ready, and so in their Services, until garbage collection a minute after the
    Node's deletion. node-problem-detector would count them as unreachable peers for long enough to
    taint healthy nodes. Their replacements never start, so they join no Service.

    A failure only adds a note, because garbage collection finishes the work.
    """
    batch, kube = removal.batch, removal.run.cluster.kube
    with batch.attempt(f"the eviction of the DaemonSet Pods of {removal.name}"):
        pods = drain_rules.select_daemon_set_pods(kube.list_node_pods(removal.name))
        if pods and (remaining := (yield from evict_without_grace(removal, pods))):
            batch.notes.append(describe_unevicted(removal.name, remaining))


def evict_without_grace(removal: Removal, pods: Sequence[PodObject]) -> Task[list[PodObject]]:
    """Evict Pods that no longer run, and return those whose eviction has failed."""
    run = removal.run
    run.lock.check()
    started = run.clock.monotonic()
    evictions = Evictions(run.cluster.kube, pods, grace_s=0, timeout_s=FORCED_EVICTION_TIMEOUT_S)
    removal.batch.unfinished_evictions.append(evictions)
    with closing(evictions):
        while not evictions.wait(lambda: run.clock.monotonic() < started + MAX_EVICTION_BLOCK_S):
            if run.clock.monotonic() >= started + FORCED_EVICTION_TIMEOUT_S:
                break
            yield POLL_INTERVAL_S
        return [pod for pod, result in evictions.results if result.failed]


def describe_unevicted(node: str, pods: Sequence[PodObject]) -> Notice:
    names = format_first_names([drain_rules.format_pod_name(pod) for pod in pods])
    message = f"these Pods could not be evicted, so they go a minute after the Node: {names}"
    return Notice(GENERAL_CODE, message, node, f"{node}: ")


def wait_for_volumes(removal: Removal, step: StepName) -> Task[bool]:
    """Return whether the Node's volumes detach. A timeout only adds a note to the report."""
    run = removal.run
    notice = WaitNotice(run.progress, run.clock, removal.name, step)

    def find_attached() -> list[Notice]:
        volumes = removal.batch.attachments.read().get(removal.name, ())
        return [to_notice(volume) for volume in sorted(volumes)]

    def attempt() -> bool | Pending:
        attached = collect_problems(find_attached)
        if not attached:
            return True
        run.ensure_not_stopped()
        notice.update(f"waiting for {format_count(len(attached), 'volume')} to detach")
        return Pending(attached)

    try:
        wait = Wait("its volumes to detach", DETACH_TIMEOUT_S, interval=POLL_INTERVAL_S)
        return (yield from poll(wait, attempt, run.clock))
    except DeadlineError as error:
        note = f"volumes are still attached to {removal.name} after {DETACH_TIMEOUT_S:.0f} s: "
        removal.batch.notes.append(to_notice(Hint(note, join_hints(error.problems, ", "))))
        return False


def mark_out_of_service(removal: Removal, step: StepName = StepName.OUT_OF_SERVICE) -> Task[str]:
    """Release the Pods and volumes of a dead node, with Kubernetes's non-graceful node shutdown.

    Without the taint, Kubernetes waits six minutes for the kubelet to unmount a volume. The taint
    only works while the Node exists, so the removal must wait until the volumes are detached.
    """
    volumes = removal.batch.attachments.read().get(removal.name, [])
    if step is StepName.OUT_OF_SERVICE:
        _watch_workloads(removal)
    limit = client.TimeLimit(safety_checks.CHECK_TIMEOUT_S, removal.run.clock)
    if not client.retry_on_conflict(lambda: _add_taint(removal), limit):
        return NOTHING_TO_DO
    pod_count = yield from _delete_pods(removal, step)
    summary = f"{format_count(pod_count, 'Pod')} deleted"
    if (yield from wait_for_volumes(removal, step)) and volumes:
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
        if (yield from evict_without_grace(removal, pods)):
            notice.update(f"waiting for Kubernetes to delete {format_count(len(pods), 'Pod')}")
        yield POLL_INTERVAL_S
        pods = [
            pod for pod in _list_workloads(removal) if drain_rules.get_pod_identity(pod) in selected
        ]
    if pods:
        removal.batch.notes.append(describe_unevicted(removal.name, pods))
    else:
        removal.batch.released.add(removal.name)
    return len(selected) - len(pods)


def _list_workloads(removal: Removal) -> list[PodObject]:
    pods = drain_rules.select_pods_to_evict(removal.run.cluster.kube.list_node_pods(removal.name))
    # A Pod that only waits for its finalizers has been deleted as far as possible.
    return [pod for pod in pods if pod["metadata"].get("deletionGracePeriodSeconds") != 0]

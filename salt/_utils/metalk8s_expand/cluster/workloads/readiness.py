"""Judge whether a Pod works by its recent past, because one look is no evidence.

Like a Deployment's controller, this relies on the times that the kubelet reports.
"""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.drain_rules import get_condition, is_up
from metalk8s_expand.platform.kubernetes.objects import ContainerStatus, PodObject, parse_timestamp

# How long a Pod must have been Ready, unless its ``minReadySeconds`` asks for more.
MIN_READY_S = 20
# How long a container may take to be Ready again. This is also the kubelet's longest back-off.
RESTART_S = 300
# A container that has ended early more often than this is in a crash loop.
MAX_EARLY_EXITS = 2


def has_stayed_up(pod: PodObject, now: float, seconds: float = MIN_READY_S) -> bool:
    """Even with 0 ``seconds``, one look is not enough for a Pod that has crashed before."""
    if any(each.get("restartCount") for each in _list_main(pod)):
        seconds = max(seconds, MIN_READY_S)
    return is_up(pod) and (not seconds or now >= read_last_change(pod) + seconds)


def read_last_change(pod: PodObject) -> float:
    """A restart can be so quick that the kubelet never reports the Pod as not Ready."""
    times = [
        pod["metadata"].get("creationTimestamp"),
        get_condition(pod, "Ready").get("lastTransitionTime"),
        *(each.get("state", {}).get("running", {}).get("startedAt") for each in _list_main(pod)),
    ]
    return max(map(_parse, times))


def was_up(pod: PodObject, now: float) -> bool:
    """A restart does not make a Pod broken, and a moment between two crashes does not mend it."""
    if has_stayed_up(pod, now):
        return True
    is_restarting = False
    for container in _list_main(pod):
        states = container.get("lastState", {}) | container.get("state", {})
        run = states.get("terminated", {})
        if run and now - (ended := _parse(run.get("finishedAt"))) < RESTART_S:
            is_early = ended - _parse(run.get("startedAt")) < MIN_READY_S
            if is_early and container.get("restartCount", 0) > MAX_EARLY_EXITS:
                return False
            is_restarting = True
    changed = _parse(get_condition(pod, "Ready").get("lastTransitionTime"))
    # A Pod that has never been Ready has had that condition since its start.
    was_ready = changed - _parse(pod["metadata"].get("creationTimestamp")) >= MIN_READY_S
    is_recent = is_restarting and was_ready and now - changed < RESTART_S
    return is_up(pod) or (is_recent and not is_terminating(pod))


def _list_main(pod: PodObject) -> list[ContainerStatus]:
    return (pod.get("status") or {}).get("containerStatuses") or []


def _parse(timestamp: str | None) -> float:
    return parse_timestamp(timestamp) if timestamp else 0.0

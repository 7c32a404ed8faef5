"""Say why a Pod is not Ready, from the states of its containers. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.platform.kubernetes.objects import ContainerStatus, PodObject
from metalk8s_expand.platform.sanitize import sanitize

MAX_REASON_LENGTH = 500


def explain_containers(pod: PodObject) -> str:
    """Return what holds up the Pod's containers, or "". Unlike events, this never expires."""
    # A container that runs may only be waiting for one that has failed.
    return explain_failure(pod) or _explain_first(pod, _explain_delay)


def explain_failure(pod: PodObject) -> str:
    """Like ``explain_containers``, but return "" if they are only slow."""
    return _explain_first(pod, _explain_failure)


def list_containers(pod: PodObject) -> list[ContainerStatus]:
    status = pod.get("status") or {}
    return [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]


def _explain_first(pod: PodObject, explain: Callable[[ContainerStatus], str]) -> str:
    for container in list_containers(pod):
        if not container.get("ready") and (reason := explain(container)):
            return sanitize(f"container {container.get('name')} {reason}", MAX_REASON_LENGTH)
    return ""


def _explain_failure(container: ContainerStatus) -> str:
    state = container.get("state") or {}
    waiting = state.get("waiting") or {}
    is_looping = waiting.get("reason") == "CrashLoopBackOff"
    ended = ((container.get("lastState") or {}) if is_looping else state).get("terminated") or {}
    if ended.get("reason") == "StartError":
        return f"does not start: StartError: {ended.get('message')}"
    if ended and (is_looping or ended.get("exitCode")):
        # Any other termination message is the program's own output, which may quote a secret.
        outcome = f"with code {ended.get('exitCode')} ({ended.get('reason') or 'no reason given'})"
        return (
            f"is in CrashLoopBackOff, and last exited {outcome}"
            if is_looping
            else f"exited {outcome}"
        )
    if waiting.get("reason") == "PostStartHookError":
        return "does not start: its postStart hook has failed"
    if waiting.get("message"):
        return f"does not start: {waiting.get('reason')}: {waiting['message']}"
    return ""


def _explain_delay(container: ContainerStatus) -> str:
    state = container.get("state") or {}
    if "running" in state:
        return "is running, but is not ready"
    if reason := (state.get("waiting") or {}).get("reason"):
        return f"has not started: {reason}"
    return ""

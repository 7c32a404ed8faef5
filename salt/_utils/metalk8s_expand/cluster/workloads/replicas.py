"""Say why a Pod is not Ready, in Kubernetes's own words."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.cluster.nodes.drain_rules import format_pod_name
from metalk8s_expand.cluster.nodes.health import is_ready
from metalk8s_expand.cluster.nodes.pod_status import (
    MAX_REASON_LENGTH,
    explain_failure,
    list_containers,
)
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.platform.kubernetes.objects import Condition, PodObject
from metalk8s_expand.platform.sanitize import sanitize

# These events quote the output of a program, which may contain a secret.
_OUTPUT_EVENTS = ("Unhealthy", "ProbeWarning", "FailedPostStartHook")


def is_up(pod: PodObject) -> bool:
    return is_ready(pod) and not is_terminating(pod)


def explain_pod(pod: PodObject, warning: Mapping[str, Any] | None = None) -> str:
    """Return why a Pod is not Ready. ``warning`` is its latest Warning event."""
    return f"Pod {format_pod_name(pod)} {_describe(pod, warning or {})}"


def quote(source: Mapping[str, Any]) -> str:
    """Return the reason and the message of a condition, an event or a status."""
    parts = [" ".join(str(source[key]).split()) for key in ("reason", "message") if source.get(key)]
    return sanitize(": ".join(parts).rstrip("."), MAX_REASON_LENGTH)


def _describe(pod: PodObject, warning: Mapping[str, Any]) -> str:
    status = pod.get("status") or {}
    if status.get("phase") == "Failed":
        return f"has failed: {quote(status) or explain_failure(pod)}"
    if not (pod.get("spec") or {}).get("nodeName"):
        verdict = quote(_get_condition(pod, "PodScheduled")) or "no scheduler has handled it"
        return f"is Pending: {verdict}"
    if failure := explain_failure(pod) or _explain_restart(pod):
        return f"is failing: {failure}"
    event = "" if warning.get("reason") == "FailedScheduling" else quote(warning)
    if warning.get("reason") in _OUTPUT_EVENTS:
        event = ":".join(event.split(":")[:2])
    detail = event or quote(_get_condition(pod, "Ready")) or "its kubelet has not reported it"
    return f"is not Ready: {detail}"


def _explain_restart(pod: PodObject) -> str:
    """Describe a container that crashes, but is running at the moment."""
    for container in list_containers(pod):
        ended = (container.get("lastState") or {}).get("terminated") or {}
        if ended.get("exitCode") and not container.get("ready"):
            name = sanitize(container.get("name"))
            return f"container {name} has restarted after exiting with code {ended['exitCode']}"
    return ""


def _get_condition(pod: PodObject, kind: str) -> Condition:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((each for each in conditions if each.get("type") == kind), Condition())

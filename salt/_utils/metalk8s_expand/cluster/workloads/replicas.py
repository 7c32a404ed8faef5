"""Say why a Pod is not Ready, in Kubernetes's own words."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from metalk8s_expand.cluster.nodes.drain_rules import format_pod_name
from metalk8s_expand.cluster.nodes.pod_status import (
    MAX_REASON_LENGTH,
    explain_failure,
    list_containers,
)
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.kubernetes.types import Condition, PodObject
from metalk8s_expand.platform.sanitize import sanitize

# These events quote the output of a program, which may contain a secret.
_OUTPUT_EVENTS = ("Unhealthy", "ProbeWarning", "FailedPostStartHook")
# A healthy Pod can have these: its probes fail until it is ready, it has waited for a node, and its
# volume has to leave the old one.
_PASSING_EVENTS = re.compile(r"Unhealthy|ProbeWarning|FailedScheduling|.*Multi-Attach error")


class State(StrEnum):
    """Why a workload lacks a Ready Pod. The values are part of the JSON output."""

    STARTING = "starting"
    FAILING = "failing"
    UNSCHEDULABLE = "unschedulable"
    NOT_CREATED = "not-created"
    UNKNOWN = "unknown"


class Delay(NamedTuple):
    state: State
    reason: str


def is_ready(pod: PodObject) -> bool:
    return _get_condition(pod, "Ready").get("status") == "True"


def explain_pod(pod: PodObject, warning: Mapping[str, Any] | None = None) -> Delay:
    """Return why a Pod is not Ready. ``warning`` is its latest Warning event."""
    state, reason = _judge(pod, warning or {})
    return Delay(state, f"Pod {format_pod_name(pod)} {reason}")


def quote(source: Mapping[str, Any]) -> str:
    """Return the reason and the message of a condition, an event or a status."""
    parts = [" ".join(str(source[key]).split()) for key in ("reason", "message") if source.get(key)]
    return sanitize(": ".join(parts).rstrip("."), MAX_REASON_LENGTH)


def _judge(pod: PodObject, warning: Mapping[str, Any]) -> tuple[State, str]:
    status = pod.get("status") or {}
    if status.get("phase") == "Failed":
        return State.FAILING, f"has failed: {quote(status) or explain_failure(pod)}"
    if not (pod.get("spec") or {}).get("nodeName"):
        verdict = quote(_get_condition(pod, "PodScheduled")) or "no scheduler has handled it"
        # The scheduler nominates a node while it preempts other Pods there.
        state = State.STARTING if status.get("nominatedNodeName") else State.UNSCHEDULABLE
        return state, f"is Pending: {verdict}"
    if failure := explain_failure(pod) or _explain_restart(pod):
        return State.FAILING, f"is failing: {failure}"
    event = quote(warning)
    if warning.get("reason") in _OUTPUT_EVENTS:
        event = ":".join(event.split(":")[:2])
    if event and not _PASSING_EVENTS.match(event) and not _runs(pod):
        return State.FAILING, f"does not start: {event}"
    is_current = warning.get("reason") != "FailedScheduling"
    detail = (event if is_current else "") or quote(_get_condition(pod, "Ready"))
    return State.STARTING, f"is not Ready yet: {detail or 'its kubelet has not reported it'}"


def _explain_restart(pod: PodObject) -> str:
    """Describe a container that crashes, but is running at the moment."""
    for container in list_containers(pod):
        ended = (container.get("lastState") or {}).get("terminated") or {}
        if ended.get("exitCode") and not container.get("ready"):
            name = sanitize(container.get("name"))
            return f"container {name} has restarted after exiting with code {ended['exitCode']}"
    return ""


def _runs(pod: PodObject) -> bool:
    return any("running" in (each.get("state") or {}) for each in list_containers(pod))


def _get_condition(pod: PodObject, kind: str) -> Condition:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    return next((each for each in conditions if each.get("type") == kind), Condition())

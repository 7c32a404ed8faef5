"""Explain why a Pod does not leave its node, and what the operator can do about it."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import TypedDict

from metalk8s_expand.cluster.nodes.health import is_ready
from metalk8s_expand.cluster.nodes.termination import CLEAR_FINALIZERS, is_terminating
from metalk8s_expand.cluster.workloads.drain_rules import explain_pod, format_pod_name, has_finished
from metalk8s_expand.platform.enums import StrEnum
from metalk8s_expand.platform.kubernetes.objects import PodObject, get_labels, parse_timestamp
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    serialize_commands,
    to_notice,
)
from metalk8s_expand.platform.sanitize import sanitize

DEFAULT_GRACE_PERIOD_S = 30
_FORBIDDEN_STATUS = 403
# The Job controller removes this finalizer as soon as the Pod has terminated.
_JOB_TRACKING_FINALIZER = "batch.kubernetes.io/job-tracking"
_BUDGET_NAME = re.compile(r"The disruption budget ([a-z0-9.-]+) ")
# The labels in which Kubernetes's controllers make the Pods of one workload differ.
_PER_POD_LABELS = (
    "pod-template-hash",
    "controller-revision-hash",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
)


class Cause(StrEnum):
    """Why a Pod is still on the node. The values are part of the JSON output."""

    DISRUPTION_BUDGET = "disruption-budget"
    OVERLAPPING_BUDGETS = "overlapping-budgets"
    WEBHOOK_UNAVAILABLE = "webhook-unavailable"
    ADMISSION_DENIED = "admission-denied"
    NAMESPACE_TERMINATING = "namespace-terminating"
    API_ERROR = "api-error"
    FINALIZER = "finalizer"
    GRACE_PERIOD = "grace-period"
    NOT_TERMINATED = "not-terminated"
    JOB = "job-running"
    REPLICA = "replica-not-ready"


class BlockedPodData(TypedDict):
    """A ``BlockedPod``, as it appears in JSON output."""

    pod: str
    cause: str
    detail: str
    hint: str
    commands: list[str]


@dataclass(frozen=True)
class BlockedPod:
    """A Pod that the drain is waiting for, or would wait for."""

    # The Pod as namespace/name.
    pod: str
    cause: Cause
    # A description of the cause, with the API server's message if there is one.
    detail: str
    # What the operator can do about it.
    hint: Text
    # The seconds after which the cause ends by itself, if it does.
    wait_s: float = math.inf

    def __str__(self) -> str:
        state = "needs time" if self.cause is Cause.GRACE_PERIOD else "is blocked"
        return f"Pod {self.pod} {state}: {self.detail}"

    @property
    def problem(self) -> Notice:
        return to_notice(Hint(f"{self}. To resolve it, ", self.hint))

    def as_dict(self) -> BlockedPodData:
        return {
            "pod": self.pod,
            "cause": self.cause.value,
            "detail": self.detail,
            "hint": str(self.hint),
            "commands": serialize_commands(self.hint),
        }


def explain_rejection(pod: PodObject, status: int | None, message: str) -> BlockedPod:
    """Explain why a Pod's eviction failed. ``status`` is the HTTP status, or None without one.

    The status alone does not identify the cause: a webhook may choose any status, and 500 stands
    for overlapping budgets, an unreachable webhook and an etcd election alike.
    """
    cause = _classify_rejection(message)
    list_budgets = Hint(
        "list the budgets on the bootstrap node: ",
        Command(f"kubectl --namespace {_get_namespace(pod)} get poddisruptionbudgets"),
    )
    list_webhooks = Hint(
        "list the webhooks on the bootstrap node: ",
        Command("kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations"),
    )
    hints: dict[Cause, Text] = {
        Cause.DISRUPTION_BUDGET: Hint(
            "relax the budget, or add replicas unless it requires all of them; ", list_budgets
        ),
        Cause.OVERLAPPING_BUDGETS: Hint("let only one budget select the Pod; ", list_budgets),
        Cause.WEBHOOK_UNAVAILABLE: Hint("repair the webhook or delete it; ", list_webhooks),
        Cause.ADMISSION_DENIED: "ask the owner of that admission webhook or policy",
        Cause.NAMESPACE_TERMINATING: Hint(
            "find out what delays the deletion of its namespace, on the bootstrap node: ",
            Command(f"kubectl describe namespace {_get_namespace(pod)}"),
        ),
        Cause.API_ERROR: (
            "allow the user of the master's kubeconfig to create pods/eviction"
            if status == _FORBIDDEN_STATUS
            else "check the API server's log"
        ),
    }
    detail = message.rstrip(".")
    if status is not None:
        detail = f"its eviction failed with status {status}: {detail}"
    return BlockedPod(format_pod_name(pod), cause, detail, hints[cause])


def select_replicas(pod: PodObject) -> str:
    """Return a label selector for the Pods of the same workload, of any revision."""
    labels = get_labels(pod).items()
    return ",".join(f"{key}={value}" for key, value in labels if key not in _PER_POD_LABELS)


def explain_budget(
    blocked: BlockedPod, pod: PodObject, replicas: Iterable[PodObject]
) -> BlockedPod:
    """Add why a budget allows no disruption, if the Pod or another of its replicas is not Ready."""
    budget = _BUDGET_NAME.search(blocked.detail)
    if budget and not is_ready(pod):
        # By default, even a budget with minAvailable: 0 protects a Pod that is not Ready.
        patch = '{"spec":{"unhealthyPodEvictionPolicy":"AlwaysAllow"}}'
        hint = Hint(
            "repair the Pod, or let the budget release unready Pods; on the bootstrap node: ",
            Command(
                f"kubectl --namespace {_get_namespace(pod)} patch poddisruptionbudget {budget[1]}"
                f" --type=merge --patch='{patch}'"
            ),
        )
        return replace(blocked, detail=f"{blocked.detail}. {explain_pod(pod)}", hint=hint)
    for replica in replicas:
        is_other = format_pod_name(replica) != blocked.pod
        is_active = not has_finished(replica) and not is_terminating(replica)
        if is_other and is_active and not is_ready(replica):
            hint = Hint(
                "wait for that replica or repair it, or relax the budget; on the bootstrap node: ",
                _build_command("get", replica, "--output=yaml"),
            )
            detail = f"{blocked.detail}. Its replica, {explain_pod(replica)}"
            return replace(blocked, detail=detail, hint=hint)
    return blocked


def explain_deletion(pod: PodObject, rejection: str | None) -> BlockedPod | None:
    """Return why Kubernetes cannot delete a Pod without a kubelet, given a dry run's rejection."""
    if rejection:
        blocked = explain_rejection(pod, None, rejection)
        return replace(blocked, detail=f"the API rejects its deletion: {rejection}")
    finalizers = _list_custom_finalizers(pod)
    return _explain_finalizers(pod, finalizers) if finalizers else None


def _classify_rejection(message: str) -> Cause:
    # Admission errors are matched first, because they quote text that may mention budgets.
    markers = (
        ("failed calling webhook", Cause.WEBHOOK_UNAVAILABLE),
        ("admission webhook", Cause.ADMISSION_DENIED),
        ("ValidatingAdmissionPolicy", Cause.ADMISSION_DENIED),
        ("because it is being terminated", Cause.NAMESPACE_TERMINATING),
        ("more than one PodDisruptionBudget", Cause.OVERLAPPING_BUDGETS),
        ("disruption budget", Cause.DISRUPTION_BUDGET),
        ("poddisruptionbudget", Cause.DISRUPTION_BUDGET),
    )
    return next((cause for marker, cause in markers if marker in message), Cause.API_ERROR)


def compute_grace_left_s(pod: PodObject, now: float) -> float:
    """Return the seconds until a terminating Pod's grace period ends; negative if it is over."""
    # Despite its name, deletionTimestamp is the end of the grace period.
    return parse_timestamp(pod["metadata"]["deletionTimestamp"]) - now


def explain_termination(pod: PodObject, grace_left_s: float) -> BlockedPod:
    """Explain why a terminating Pod still exists, and what the operator can do about it.

    ``grace_left_s`` is the time left in the Pod's grace period, and is negative once that is over.
    """
    metadata = pod["metadata"]
    # The kubelet sets the grace period to zero once the containers have stopped.
    has_stopped = metadata.get("deletionGracePeriodSeconds") == 0 or has_finished(pod)
    if metadata.get("finalizers") and has_stopped:
        return _explain_finalizers(pod, metadata["finalizers"])
    node = sanitize((pod.get("spec") or {}).get("nodeName", ""))
    hook = _describe_hook(pod)
    # A shorter grace period does not interrupt the kubelet's wait for a hook or a container.
    # Without the first command, the Pod would keep running beside its replacement.
    stop = Hint(
        f"to end it now, stop its containers on {node}: ",
        Command(
            f"crictl ps --quiet --label=io.kubernetes.pod.uid={metadata['uid']}"
            " | xargs --no-run-if-empty crictl stop --timeout=1"
        ),
        "; then, on the bootstrap node: ",
        _build_command("delete", pod, "--force --ignore-not-found"),
    )
    if grace_left_s > 0:
        grace_s = metadata.get("deletionGracePeriodSeconds")
        detail = f"it is shutting down, with a grace period of {grace_s} s{hook}"
        wait = f"increase drain_timeout_s beyond the {grace_left_s:.0f} s that are left; or, "
        hint = Hint(wait, stop)
        return BlockedPod(format_pod_name(pod), Cause.GRACE_PERIOD, detail, hint, grace_left_s)
    detail = f"its grace period is over, but the kubelet has not terminated it{hook}"
    hint = Hint(f"find the cause on {node}: ", Command("journalctl --unit kubelet"), "; or, ", stop)
    return BlockedPod(format_pod_name(pod), Cause.NOT_TERMINATED, detail, hint)


def _describe_hook(pod: PodObject) -> str:
    """Return a clause about the first container with a preStop hook that has not stopped."""
    statuses = (pod.get("status") or {}).get("containerStatuses") or ()
    stopped = {each.get("name") for each in statuses if "terminated" in (each.get("state") or {})}
    for container in (pod.get("spec") or {}).get("containers") or ():
        if "preStop" in (container.get("lifecycle") or {}) and container["name"] not in stopped:
            return f", and its container {container['name']} has a preStop hook"
    return ""


def _list_custom_finalizers(pod: PodObject) -> list[str]:
    finalizers = pod["metadata"].get("finalizers") or ()
    return [name for name in finalizers if name != _JOB_TRACKING_FINALIZER]


def predict_slow_termination(pod: PodObject, timeout_s: float) -> BlockedPod | None:
    """Return why a Pod may outlast the drain timeout although its eviction is allowed, or None."""
    if finalizers := _list_custom_finalizers(pod):
        return _explain_finalizers(pod, finalizers)
    spec = pod.get("spec") or {}
    grace_s = spec.get("terminationGracePeriodSeconds", DEFAULT_GRACE_PERIOD_S)
    if grace_s > timeout_s and not has_finished(pod):
        # The Pod has not been evicted yet, so deleting it would bypass its disruption budget.
        hint = f"increase drain_timeout_s to more than {grace_s}"
        detail = f"it may take {grace_s} s to shut down{_describe_hook(pod)}"
        return BlockedPod(format_pod_name(pod), Cause.GRACE_PERIOD, detail, hint)
    return None


def _explain_finalizers(pod: PodObject, finalizers: list[str]) -> BlockedPod:
    return BlockedPod(
        format_pod_name(pod),
        Cause.FINALIZER,
        f"its deletion waits for the finalizers {sanitize(', '.join(finalizers))}",
        Hint(
            "check the controller that owns them; if it no longer exists, on the bootstrap node: ",
            _build_command("patch", pod, CLEAR_FINALIZERS),
        ),
    )


def _build_command(verb: str, pod: PodObject, options: str) -> Command:
    name = pod["metadata"]["name"]
    return Command(f"kubectl --namespace {_get_namespace(pod)} {verb} pod {name} {options}")


def _get_namespace(pod: PodObject) -> str:
    return str(pod["metadata"]["namespace"])

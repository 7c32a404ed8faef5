"""Restart CoreDNS, so that its Pods spread to a new infra node."""

from __future__ import annotations

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN, MERGE_PATCH
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import format_micro_time
from metalk8s_expand.platform.problems import Problem, to_problem

DEPLOYMENT = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"


def restart(kube: Kube, now: float) -> None:
    """Start a rolling restart, as ``kubectl rollout restart`` does."""
    kube.merge_patch(DEPLOYMENT, _build_patch(now))


def may_restart(kube: Kube) -> bool:
    """Return whether this client is allowed to restart CoreDNS, using a server-side dry run."""
    try:
        kube.request("PATCH", DEPLOYMENT, _build_patch(0.0), {"dryRun": "All"}, MERGE_PATCH)
    except UnreachableError as error:
        if error.cause != FORBIDDEN:
            raise
        return False
    return True


def find_rollout_problems(kube: Kube) -> list[Problem]:
    """Return why the rolling restart is not complete, or nothing once all old Pods are gone."""
    deployment = kube.get(DEPLOYMENT) or {}
    metadata = deployment.get("metadata") or {}
    status = deployment.get("status") or {}
    if status.get("observedGeneration", 0) < metadata.get("generation", 0):
        return [to_problem("the restart of CoreDNS has not started yet")]
    if status.get("updatedReplicas", 0) < status.get("replicas", 0):
        return [to_problem("CoreDNS still has Pods from before its restart")]
    return []


def _build_patch(now: float) -> dict[str, object]:
    annotations = {RESTARTED_AT: format_micro_time(now)}
    return {"spec": {"template": {"metadata": {"annotations": annotations}}}}

"""Spread CoreDNS to a new infra node."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.roles import INFRA, format_label_key
from metalk8s_expand.cluster.workloads.drain_rules import is_up
from metalk8s_expand.cluster.workloads.placement import predict_placement
from metalk8s_expand.cluster.workloads.replica_guard import list_dns_replicas
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN, MERGE_PATCH
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    format_micro_time,
    get_name,
)
from metalk8s_expand.platform.messages import Command, Hint, Problem, label_with_node, to_problem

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


def find_shared_node(kube: Kube) -> list[Problem]:
    """Return a warning if a restart has put all replicas on one node, although others have room.

    The anti-affinity of new Pods also counts the old ones, so it steers them all to a new node.
    """
    replicas = list(filter(is_up, list_dns_replicas(kube)))
    hosts = {pod["spec"]["nodeName"] for pod in replicas}
    if len(replicas) < 2 or len(hosts) > 1:
        return []
    [host] = hosts
    others = [each for each in kube.nodes(format_label_key(INFRA)) if get_name(each) != host]
    if predict_placement(replicas[:1], others, lambda node: ()).unschedulable:
        return []
    message = Hint(
        "all replicas of CoreDNS run on this node since their restart; to move one, on the"
        " bootstrap node: ",
        Command(f"kubectl --namespace {SYSTEM_NAMESPACE} delete pod {get_name(replicas[0])}"),
    )
    return [label_with_node("coredns-on-one-node", host, message)]


def _build_patch(now: float) -> dict[str, object]:
    annotations = {RESTARTED_AT: format_micro_time(now)}
    return {"spec": {"template": {"metadata": {"annotations": annotations}}}}

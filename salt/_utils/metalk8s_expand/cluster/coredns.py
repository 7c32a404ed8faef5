"""Spread CoreDNS to new infra nodes.

MetalK8s restarts it for that. But its replicas only prefer not to share a node, and the scheduler
still counts the old ones while it places the new. A single node without a replica thus attracts
them all. In that case, evicting one replica spreads them instead.
"""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.cluster.nodes.roles import INFRA, format_label_key
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.drain_rules import has_finished, is_up
from metalk8s_expand.cluster.workloads.placement import predict_placement
from metalk8s_expand.cluster.workloads.replica_guard import list_dns_replicas
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN, MERGE_PATCH
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import PodObject, format_micro_time, get_name
from metalk8s_expand.platform.messages import Notice, to_notice

DEPLOYMENT = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"


def would_restart_spread(kube: Kube) -> bool:
    """Return False if a restart could put several replicas on one node, and none elsewhere."""
    replicas = [pod for pod in list_dns_replicas(kube) if not has_finished(pod)]
    return len(replicas) < 2 or _count_free_nodes(kube, replicas) >= 2


def find_replica_to_move(kube: Kube) -> PodObject | None:
    """Return a replica if all of them share a node, although another one would take it."""
    replicas = _list_staying_replicas(kube)
    hosts = {pod["spec"].get("nodeName") for pod in replicas}
    shares_node = len(replicas) > 1 and len(hosts) == 1 and None not in hosts
    if not shares_node or not _count_free_nodes(kube, replicas):
        return None
    # One that is down goes first, so that the last Ready replica stays.
    return min(replicas, key=is_up)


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


def find_rollout_problems(kube: Kube) -> list[Notice]:
    """Return why a restart or an eviction is not complete, or nothing once the new Pods run."""
    deployment = kube.get(DEPLOYMENT) or {}
    metadata = deployment.get("metadata") or {}
    status = deployment.get("status") or {}
    if status.get("observedGeneration", 0) < metadata.get("generation", 0):
        return [to_notice("the restart of CoreDNS has not started yet")]
    if status.get("updatedReplicas", 0) < status.get("replicas", 0):
        return [to_notice("CoreDNS still has Pods from before its restart")]
    return [
        to_notice(f"Pod {get_name(pod)} is not Ready")
        for pod in _list_staying_replicas(kube)
        if not is_up(pod)
    ]


def _list_staying_replicas(kube: Kube) -> list[PodObject]:
    return [
        pod for pod in list_dns_replicas(kube) if not (has_finished(pod) or is_terminating(pod))
    ]


def _count_free_nodes(kube: Kube, replicas: Sequence[PodObject]) -> int:
    """Count the nodes that have no replica, and admit one."""
    hosts = {pod["spec"].get("nodeName") for pod in replicas}
    # The prediction skips a terminating Pod.
    example = min(replicas, key=is_terminating)
    return sum(
        not predict_placement([example], [node], lambda name: ()).unschedulable
        for node in kube.nodes(format_label_key(INFRA))
        if get_name(node) not in hosts
    )


def _build_patch(now: float) -> dict[str, object]:
    annotations = {RESTARTED_AT: format_micro_time(now)}
    return {"spec": {"template": {"metadata": {"annotations": annotations}}}}

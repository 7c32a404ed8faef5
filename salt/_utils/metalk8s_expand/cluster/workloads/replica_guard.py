"""Hold back the Pods that a disruption budget should protect, but none does.

* A StatefulSet may be a quorum, so one of its Pods only goes while all others are Ready.
* MetalK8s gives CoreDNS no budget, so its last Ready replica stays until the evicted ones are back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from metalk8s_expand.cluster.workloads import owners
from metalk8s_expand.cluster.workloads.blocked_pods import BlockedPod, Cause
from metalk8s_expand.cluster.workloads.drain_rules import (
    Owner,
    format_pod_name,
    get_pod_identity,
    get_workload,
    group_by_owner,
    is_up,
)
from metalk8s_expand.cluster.workloads.loss_rules import Loss, LossCode, build_loss, format_scope
from metalk8s_expand.cluster.workloads.placement import matches_labels
from metalk8s_expand.cluster.workloads.recovery_rules import (
    Baseline,
    build_shortage_loss,
    explain_shortage,
    is_short,
)
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import SYSTEM_NAMESPACE, PodObject, get_labels

DNS_LABEL, DNS_APP = "k8s-app", "kube-dns"
QUORUM_RISK = "may lose its quorum"


class ReplicaGuard:
    """All the concurrent drains of a run share one."""

    def __init__(self) -> None:
        # The UIDs of the Pods whose eviction is on its way, or has been accepted.
        self.released: set[str] = set()

    def find_risk(
        self, kube: Kube, pod: PodObject, baselines: Mapping[Owner, Baseline]
    ) -> Loss | None:
        """Return the loss for which a Pod has to stay for now."""
        owner, node = get_workload(pod), pod["spec"]["nodeName"]
        is_dns = (owner.namespace, get_labels(pod).get(DNS_LABEL)) == (SYSTEM_NAMESPACE, DNS_APP)
        if not (is_up(pod) and is_dns and owner in baselines):
            return _find_quorum_risk(kube, pod, self.released)
        replicas = list_dns_replicas(kube)
        left = [each for each in replicas if get_pod_identity(each) not in self.released]
        obj = owners.read_owner(kube, owner) if sum(map(is_up, left)) <= 1 else None
        if obj is not None and is_short(baselines[owner]._replace(ready_s=0), left, obj, 0):
            detail = f"it is the last Ready replica of CoreDNS: {explain_shortage(left, obj, {})}"
            wait = BlockedPod(format_pod_name(pod), Cause.REPLICA, detail, "repair the other one")
            return replace(build_shortage_loss(node, owner, detail), wait=wait)
        return None


def predict_losses(
    kube: Kube, pods: Sequence[PodObject], staying: Sequence[PodObject]
) -> Iterator[Loss]:
    """The ``staying`` Pods are all down at once, so no wait could avoid their loss."""
    for group in group_by_owner(staying).values():
        others = {get_pod_identity(pod) for pod in group[1:]}
        if others and (loss := _find_quorum_risk(kube, group[0], others)):
            detail = f"{len(group)} of its Pods can only run here"
            yield replace(loss, detail=detail, wait=None)
    yield from filter(None, (_find_quorum_risk(kube, pod) for pod in pods))


def list_dns_replicas(kube: Kube) -> list[PodObject]:
    return kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"{DNS_LABEL}={DNS_APP}"})


def list_budgets(kube: Kube, namespace: str) -> list[dict[str, Any]]:
    return kube.list_all(f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets")


def selects_pod(budget: Mapping[str, Any], pod: PodObject) -> bool:
    selector = budget["spec"].get("selector")
    return selector is not None and matches_labels(selector, get_labels(pod))


def _find_quorum_risk(kube: Kube, pod: PodObject, leaving: Collection[str] = ()) -> Loss | None:
    owner, uid = get_workload(pod), get_pod_identity(pod)
    if owner.kind != "StatefulSet" or not is_up(pod):
        return None
    obj = owners.read_owner(kube, owner) or {}
    wanted = owners.get_spec(obj).get("replicas", 1)
    if wanted < 2 or any(selects_pod(each, pod) for each in list_budgets(kube, owner.namespace)):
        return None
    others = [
        each
        for each in owners.list_pods(kube, owner.namespace, owners.build_selector(obj, pod))
        if get_workload(each) == owner and get_pod_identity(each) not in {uid, *leaving}
    ]
    if sum(map(is_up, others)) >= wanted - 1:
        return None
    detail = f"it has no disruption budget, and lacks a Pod: {explain_shortage(others, obj, {})}"
    hint = f"repair that Pod, or add accept_loss={format_scope(owner)}"
    wait = BlockedPod(format_pod_name(pod), Cause.REPLICA, f"{owner} {QUORUM_RISK}: {detail}", hint)
    node = pod["spec"]["nodeName"]
    return build_loss(LossCode.POD, node, owner, QUORUM_RISK, detail=detail, wait=wait)

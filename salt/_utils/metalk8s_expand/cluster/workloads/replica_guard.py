"""Hold back the Pods that a disruption budget should protect, and foresee where no wait can help.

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
from metalk8s_expand.cluster.workloads.readiness import has_stayed_up
from metalk8s_expand.cluster.workloads.recovery_rules import (
    Baseline,
    build_shortage_loss,
    count_ready_s,
    explain_shortage,
    is_short,
)
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    PodObject,
    get_labels,
    get_name,
)
from metalk8s_expand.platform.messages import Notice, label_with_node

DNS_LABEL, DNS_APP = "k8s-app", "kube-dns"
QUORUM_RISK = "may lose its quorum"


class ReplicaGuard:
    """All the concurrent drains of a run share one."""

    def __init__(self) -> None:
        # The UIDs of the Pods whose eviction is on its way, or has been accepted.
        self.released: set[str] = set()

    def find_risk(
        self, kube: Kube, pod: PodObject, baselines: Mapping[Owner, Baseline], now: float
    ) -> Loss | None:
        """Return the loss for which a Pod has to stay for now."""
        owner, node = get_workload(pod), pod["spec"]["nodeName"]
        is_dns = (owner.namespace, get_labels(pod).get(DNS_LABEL)) == (SYSTEM_NAMESPACE, DNS_APP)
        if not (is_up(pod) and is_dns and owner in baselines):
            return _find_quorum_risk(kube, pod, now, self.released)
        replicas = list_dns_replicas(kube)
        left = [each for each in replicas if get_pod_identity(each) not in self.released]
        obj = owners.read_owner(kube, owner) if sum(map(is_up, left)) <= 1 else None
        if obj is not None and is_short(baselines[owner].without_wait(), left, obj, now):
            detail = f"it is the last Ready replica of CoreDNS: {explain_shortage(left, obj, {})}"
            wait = BlockedPod(format_pod_name(pod), Cause.REPLICA, detail, "repair the other one")
            return replace(build_shortage_loss(node, owner, detail), wait=wait)
        return None


def predict_losses(
    kube: Kube, pods: Sequence[PodObject], lasting: Sequence[PodObject], now: float
) -> Iterator[Loss]:
    """Yield the quorums that evicting these Pods puts at risk.

    The ``lasting`` ones stay down after their eviction. If a StatefulSet has several, waiting for
    one to come back cannot help, so its loss needs consent in the plan.
    """
    together = {
        owner: set(map(get_pod_identity, group))
        for owner, group in group_by_owner(filter(is_up, lasting)).items()
        if len(group) > 1
    }
    for pod in pods:
        group = together.get(get_workload(pod), set())
        if loss := _find_quorum_risk(kube, pod, now, group):
            detail = f"{len(group)} of its Pods would be down at once"
            yield replace(loss, detail=detail, wait=None) if group else loss


def find_budget_problems(kube: Kube, node: str, staying: Sequence[PodObject]) -> Iterator[Notice]:
    """The staying Pods are all down at once, so their budget must spare that many at its best."""
    ready = list(filter(is_up, staying))
    for namespace in sorted({pod["metadata"]["namespace"] for pod in ready}):
        pods = [pod for pod in ready if pod["metadata"]["namespace"] == namespace]
        for budget in _list_budgets(kube, namespace):
            count = sum(_selects_pod(budget, pod) for pod in pods)
            status = budget.get("status") or {}
            spare = max(0, status.get("expectedPods", 0) - status.get("desiredHealthy", 0))
            # An operator changes its own budget once it sees the cordon, as for a switchover.
            if count > spare and not budget["metadata"].get("ownerReferences"):
                message = (
                    f"the disruption budget {namespace}/{get_name(budget)} allows at most {spare}"
                    f" of its Pods to be down, and {count} can only run here; relax it"
                )
                yield label_with_node("disruption-budget", node, message)


def list_dns_replicas(kube: Kube) -> list[PodObject]:
    return kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"{DNS_LABEL}={DNS_APP}"})


def _list_budgets(kube: Kube, namespace: str) -> list[dict[str, Any]]:
    return kube.list_all(f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets")


def _selects_pod(budget: Mapping[str, Any], pod: PodObject) -> bool:
    selector = budget["spec"].get("selector")
    return selector is not None and matches_labels(selector, get_labels(pod))


def _find_quorum_risk(
    kube: Kube, pod: PodObject, now: float, leaving: Collection[str] = ()
) -> Loss | None:
    owner, uid = get_workload(pod), get_pod_identity(pod)
    if owner.kind != "StatefulSet" or not is_up(pod):
        return None
    obj = owners.read_owner(kube, owner) or {}
    wanted = owners.get_spec(obj).get("replicas", 1)
    if wanted < 2 or any(_selects_pod(each, pod) for each in _list_budgets(kube, owner.namespace)):
        return None
    others = [
        each
        for each in owners.list_pods(kube, owner.namespace, owners.build_selector(obj, pod))
        if get_workload(each) == owner and get_pod_identity(each) not in {uid, *leaving}
    ]
    if sum(has_stayed_up(each, now, count_ready_s(obj)) for each in others) >= wanted - 1:
        return None
    is_complete = sum(map(is_up, others)) >= wanted - 1
    reason = "one has only just become Ready" if is_complete else explain_shortage(others, obj, {})
    detail = f"it has no disruption budget, and needs its other Pods: {reason}"
    hint = f"repair that Pod, or add accept_loss={format_scope(owner)}"
    wait = BlockedPod(format_pod_name(pod), Cause.REPLICA, f"{owner} {QUORUM_RISK}: {detail}", hint)
    node = pod["spec"]["nodeName"]
    return build_loss(LossCode.POD, node, owner, QUORUM_RISK, detail=detail, wait=wait)

"""Hold back the Pods that a disruption budget should protect, and foresee where no wait can help.

* A StatefulSet may be a quorum, so one of its Pods only goes while all others are Ready.
* MetalK8s gives CoreDNS no budget, so its last Ready replica stays until the evicted ones are back.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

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
            return _Quorums(kube, now, self.released).find_risk(pod)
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
    quorums = _Quorums(kube, now, set().union(*together.values()))
    for pod in pods:
        group = together.get(get_workload(pod), set())
        if loss := quorums.find_risk(pod):
            detail = f"{len(group)} of its Pods would be down at once"
            yield replace(loss, detail=detail, wait=None) if group else loss


def find_budget_problems(kube: Kube, node: str, staying: Sequence[PodObject]) -> Iterator[Notice]:
    """The staying Pods are all down at once, so their budget must spare that many at its best."""
    ready = list(filter(is_up, staying))
    for namespace in sorted({pod["metadata"]["namespace"] for pod in ready}):
        budgets = _Budgets(kube, namespace)
        pods = [pod for pod in ready if pod["metadata"]["namespace"] == namespace]
        counts = Counter(get_name(budget) for pod in pods for budget in budgets.select(pod))
        for budget in budgets.all:
            count = counts[get_name(budget)]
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


class _Budgets:
    """The disruption budgets of a namespace, indexed by one of the labels that each requires."""

    def __init__(self, kube: Kube, namespace: str) -> None:
        self.all = kube.list_all(f"/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets")
        self._by_label: dict[tuple[str, str] | None, list[dict[str, Any]]] = {}
        for budget in self.all:
            if (selector := budget["spec"].get("selector")) is not None:
                labels = (selector.get("matchLabels") or {}).items()
                rarest = min(labels, key=self._count, default=None)
                self._by_label.setdefault(rarest, []).append(budget)

    def _count(self, label: tuple[str, str]) -> int:
        return len(self._by_label.get(label, ()))

    def select(self, pod: PodObject) -> list[dict[str, Any]]:
        labels = get_labels(pod)
        found = (each for key in (None, *labels.items()) for each in self._by_label.get(key, ()))
        return [each for each in found if matches_labels(each["spec"]["selector"], labels)]


class _Members(NamedTuple):
    """The Pods of a StatefulSet that stay, by UID, and why it may lack some."""

    up: set[str]
    steady: set[str]
    shortage: str


class _Quorums:
    """One look at the StatefulSets, which reads each only once. ``leaving`` Pods do not count."""

    def __init__(self, kube: Kube, now: float, leaving: Collection[str]) -> None:
        self._kube, self._now, self._leaving = kube, now, leaving
        self._read_owner = cache(partial(owners.read_owner, kube))
        self._read_budgets = cache(partial(_Budgets, kube))
        self._read_members = cache(self._list_members)

    def find_risk(self, pod: PodObject) -> Loss | None:
        owner, uid = get_workload(pod), get_pod_identity(pod)
        if owner.kind != "StatefulSet" or not is_up(pod):
            return None
        obj = self._read_owner(owner) or {}
        needed = owners.get_spec(obj).get("replicas", 1) - 1
        if needed < 1 or self._read_budgets(owner.namespace).select(pod):
            return None
        up, steady, shortage = self._read_members(owner, owners.build_selector(obj, pod))
        if len(steady) - (uid in steady) >= needed:
            return None
        reason = "one has only just become Ready" if len(up) - (uid in up) >= needed else shortage
        detail = f"it has no disruption budget, and needs its other Pods: {reason}"
        hint = f"repair that Pod, or add accept_loss={format_scope(owner)}"
        cause = f"{owner} {QUORUM_RISK}: {detail}"
        wait = BlockedPod(format_pod_name(pod), Cause.REPLICA, cause, hint)
        node = pod["spec"]["nodeName"]
        return build_loss(LossCode.POD, node, owner, QUORUM_RISK, detail=detail, wait=wait)

    def _list_members(self, owner: Owner, selector: str) -> _Members:
        obj = self._read_owner(owner) or {}
        pods = {
            get_pod_identity(pod): pod
            for pod in owners.list_pods(self._kube, owner.namespace, selector)
            if get_workload(pod) == owner and get_pod_identity(pod) not in self._leaving
        }
        return _Members(
            {uid for uid in pods if is_up(pods[uid])},
            {uid for uid in pods if has_stayed_up(pods[uid], self._now, count_ready_s(obj))},
            explain_shortage(list(pods.values()), obj, {}),
        )

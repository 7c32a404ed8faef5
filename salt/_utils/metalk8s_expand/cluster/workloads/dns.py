"""Keep a replica of the cluster's DNS Ready."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from metalk8s_expand.cluster.nodes.drain_rules import Owner, get_pod_identity, get_workload
from metalk8s_expand.cluster.workloads import owners
from metalk8s_expand.cluster.workloads.recovery_rules import Baseline, explain_shortage, is_short
from metalk8s_expand.cluster.workloads.replicas import is_up
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import (
    SYSTEM_NAMESPACE,
    PodObject,
    get_labels,
    get_metadata,
)

LABEL, APP = "k8s-app", "kube-dns"


def list_replicas(kube: Kube) -> list[PodObject]:
    return kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"{LABEL}={APP}"})


class DnsGuard:
    """Holds the last Ready replica back while an evicted one has not been replaced.

    MetalK8s gives CoreDNS no disruption budget. All the concurrent drains of a run share one.
    """

    def __init__(self) -> None:
        # The replicas whose eviction is on its way, or has been accepted.
        self._released: set[str] = set()

    def select_held(
        self, kube: Kube, pods: Sequence[PodObject], baselines: Mapping[Owner, Baseline]
    ) -> dict[str, str]:
        """Return why some of these Pods must stay for now, by UID. The caller evicts the rest."""
        candidates = [pod for pod in pods if _is_replica(pod) and get_workload(pod) in baselines]
        replicas = list_replicas(kube) if candidates else []
        held = {}
        for pod in filter(is_up, candidates):
            uid, owner = get_pod_identity(pod), get_workload(pod)
            left = [each for each in replicas if get_pod_identity(each) not in self._released]
            is_last = sum(map(is_up, left)) <= 1
            obj = owners.read_owner(kube, owner) if is_last else None
            if obj is not None and is_short(baselines[owner], left, obj):
                held[uid] = explain_shortage(left, obj, {})
            else:
                self._released.add(uid)
        return held

    def keep(self, pod: PodObject) -> None:
        """Record that a Pod stays, because its eviction was rejected."""
        self._released.discard(get_pod_identity(pod))


def _is_replica(pod: PodObject) -> bool:
    is_system = get_metadata(pod).get("namespace") == SYSTEM_NAMESPACE
    return is_system and get_labels(pod).get(LABEL) == APP

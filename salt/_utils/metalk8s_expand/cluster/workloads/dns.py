"""Keep a replica of the cluster's DNS Ready. MetalK8s gives CoreDNS no disruption budget."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.drain_rules import get_pod_identity, has_finished
from metalk8s_expand.cluster.nodes.termination import is_terminating
from metalk8s_expand.cluster.workloads.replicas import State, explain_pod, is_ready
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import SYSTEM_NAMESPACE, get_labels, get_metadata
from metalk8s_expand.platform.kubernetes.types import PodObject

LABEL, APP = "k8s-app", "kube-dns"
# How long the controller and the scheduler may take to place the replacement of an evicted replica.
PLACEMENT_TIMEOUT_S = 10.0


class DnsDecision(NamedTuple):
    """What to do with the Ready replicas on a node. Any other cannot be spared by waiting."""

    # The replicas without which another one is Ready.
    spare: list[PodObject]
    # The replicas that should stay until another one is Ready, and why that takes time.
    held: list[PodObject]
    reason: str = ""


def select_ready_replicas(pods: Iterable[PodObject]) -> list[PodObject]:
    return [
        pod
        for pod in pods
        if get_metadata(pod).get("namespace") == SYSTEM_NAMESPACE
        if get_labels(pod).get(LABEL) == APP and is_ready(pod) and not is_terminating(pod)
    ]


def list_replicas(kube: Kube) -> list[PodObject]:
    pods = kube.pods(SYSTEM_NAMESPACE, {"labelSelector": f"{LABEL}={APP}"})
    return [pod for pod in pods if not is_terminating(pod) and not has_finished(pod)]


class DnsGuard:
    """Decides which replicas may be evicted now. All the concurrent drains of a run share one."""

    def __init__(self) -> None:
        # The replicas whose eviction is on its way, or has been accepted.
        self._released: set[str] = set()
        self._released_at = -math.inf

    def decide(self, kube: Kube, pods: Sequence[PodObject], now: float) -> DnsDecision:
        """Judge the replicas among these Pods. The caller must evict the spare ones."""
        candidates = select_ready_replicas(pods)
        replicas = list_replicas(kube) if candidates else []
        spare, held, reason = [], [], ""
        if self._released.intersection(map(get_pod_identity, replicas)):
            # Nothing replaces a Pod while its eviction is still on its way.
            self._released_at = now
        for pod in candidates:
            uid = get_pod_identity(pod)
            others = [
                each for each in replicas if get_pod_identity(each) not in {uid, *self._released}
            ]
            if any(map(is_ready, others)):
                self._released.add(uid)
                self._released_at = now
                spare.append(pod)
            elif delay := self._explain_wait(others, now):
                held.append(pod)
                reason = f"waiting for another replica of CoreDNS: {delay}"
        return DnsDecision(spare, held, reason)

    def keep(self, pod: PodObject) -> None:
        """Record that a Pod stays, because its eviction was rejected."""
        self._released.discard(get_pod_identity(pod))

    def _explain_wait(self, others: Sequence[PodObject], now: float) -> str | None:
        """Return why another replica is not Ready yet, or None if none is going to be."""
        for delay in map(explain_pod, others):
            if delay.state is State.STARTING:
                return delay.reason
        is_early = now < self._released_at + PLACEMENT_TIMEOUT_S
        return "it has no node yet" if is_early else None

"""Choose the nodes that a node's Pods are tested against.

Calico uses IP-in-IP only between subnets of the workload plane. If that is blocked, a node still
has all its routes, and reaches the Pods in its own subnet. So a test prefers another subnet.
"""

from __future__ import annotations

import math
from heapq import nsmallest

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import awaits_pod_test, is_cordoned
from metalk8s_expand.cluster.nodes.node_addresses import get_calico_subnet
from metalk8s_expand.operations.pod_test.routes import MAX_CACHE_AGE_S
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_name, get_taints


class Peers:
    def __init__(self, kube: Kube, clock: Clock) -> None:
        self._kube = kube
        self._clock = clock
        self._listed_at = -math.inf
        # The longest unused comes first. They take turns, because a node runs only so many Pods.
        self._names: list[str] = []
        # The subnet of each peer and tested node, or "" if it is unknown.
        self.subnets: dict[str, str] = {}
        # These are chosen last.
        self.suspects: set[str] = set()
        # No test Pod has started on these, so they give no second opinion.
        self.stuck: set[str] = set()

    def add(self, name: str) -> None:
        if name not in self._names:
            self._names.append(name)

    def forget_nodes(self) -> None:
        self._listed_at = -math.inf

    def are_apart(self, name: str, other: str) -> bool:
        subnets = {self.subnets[name], self.subnets[other]}
        return len(subnets) == 2 and "" not in subnets

    def choose(self, name: str, is_second_opinion: bool = False) -> list[str]:
        """Return up to two peers. A second opinion prefers the node's own subnet."""
        # The list only gains nodes that pass the test, which needs a peer. So if it is empty, list
        # the Nodes again, but not for every node of a large batch.
        max_age_s = math.inf if self._names else MAX_CACHE_AGE_S
        if self._clock.monotonic() - self._listed_at >= max_age_s:
            usable = list(filter(_can_be_peer, self._kube.nodes()))
            self.subnets |= {get_name(each): get_calico_subnet(each) for each in usable}
            self._names, self._listed_at = list(map(get_name, usable)), self._clock.monotonic()
        # The Nodes may have been listed before Calico started on this one.
        self.subnets[name] = get_calico_subnet(self._kube.node(name) or {})
        ranks = {
            peer: (self.are_apart(name, peer) == is_second_opinion, peer in self.suspects)
            for peer in self._names
            if peer != name and not (is_second_opinion and peer in self.stuck)
        }
        if not ranks:
            return []
        first = min(ranks, key=lambda peer: ranks[peer])
        del ranks[first]
        self._names.remove(first)
        self._names.append(first)
        # The control runs between the two, and should need no tunnel.
        second = nsmallest(1, ranks, key=lambda peer: (ranks[peer], self.are_apart(first, peer)))
        return [first, *second]


def _can_be_peer(node_obj: NodeObject) -> bool:
    return health.is_ready(node_obj) and not (
        pod_network.find_scheduling_problems(node_obj)
        or is_cordoned(node_obj)
        or awaits_pod_test(node_obj)
        or any(taint.get("effect") == "NoExecute" for taint in get_taints(node_obj))
    )

"""Choose the peers of a node's Pod test, in another subnet if there is one.

Calico uses IP-in-IP only between subnets of the workload plane. If that is blocked, a node still
has all its routes, and reaches the Pods in its own subnet. This module does no I/O.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable
from itertools import chain, islice

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.cordon import awaits_pod_test, is_cordoned
from metalk8s_expand.cluster.nodes.node_addresses import get_calico_subnet
from metalk8s_expand.deployments.health import pod_network
from metalk8s_expand.platform.kubernetes.metadata import get_name, get_taints
from metalk8s_expand.platform.kubernetes.types import NodeObject


class Peers:
    """The nodes that can run a test Pod. Those in ``suspects`` are chosen last."""

    def __init__(self, nodes: Iterable[NodeObject], suspects: Container[str]) -> None:
        self._suspects = suspects
        # The subnet of each peer and tested node, or "" if it is unknown.
        self.subnets: dict[str, str] = {}
        self._names: set[str] = set()
        self._by_subnet: OrderedDict[str, deque[str]] = OrderedDict()
        for node_obj in filter(_can_be_peer, nodes):
            self.subnets[get_name(node_obj)] = get_calico_subnet(node_obj)
            self.add(get_name(node_obj))

    @property
    def has_subnets(self) -> bool:
        return any(self._by_subnet)

    def add(self, name: str) -> None:
        if name not in self._names:
            self._names.add(name)
            self._by_subnet.setdefault(self.subnets.get(name, ""), deque()).append(name)

    def are_apart(self, name: str, other: str) -> bool:
        """Return whether two nodes are known to be in different subnets."""
        return _differ(self.subnets.get(name, ""), self.subnets.get(other, ""))

    def choose(self, name: str) -> tuple[list[str], list[str]]:
        """Return up to two peers in other subnets, and up to two of the remaining ones."""
        own = self.subnets.get(name, "")
        remote = self._select(name, lambda: (key for key in self._by_subnet if _differ(own, key)))
        local = self._select(name, lambda: (own, "") if own else self._by_subnet)
        # Peers and subnets take turns, because a node runs only so many Pods.
        for peer in (remote or local)[:1]:
            subnet = self.subnets.get(peer, "")
            if subnet in self._by_subnet:
                self._by_subnet[subnet].rotate(-1)
                self._by_subnet.move_to_end(subnet)
        return remote, local

    def _select(self, name: str, list_subnets: Callable[[], Iterable[str]]) -> list[str]:
        """Go through one subnet after the other, so that a control tends to need no tunnel."""

        def list_peers(is_suspect: bool) -> Iterable[str]:
            peers = chain.from_iterable(self._by_subnet.get(key, ()) for key in list_subnets())
            return (
                each for each in peers if each != name and (each in self._suspects) == is_suspect
            )

        return list(islice(chain(list_peers(is_suspect=False), list_peers(is_suspect=True)), 2))


def _differ(subnet: str, other: str) -> bool:
    return bool(subnet and other) and subnet != other


def _can_be_peer(node_obj: NodeObject) -> bool:
    return health.is_ready(node_obj) and not (
        pod_network.find_scheduling_problems(node_obj)
        or is_cordoned(node_obj)
        or awaits_pod_test(node_obj)
        or any(taint.get("effect") == "NoExecute" for taint in get_taints(node_obj))
    )

"""Check that a node has a route to the Pods of every Ready node.

One Salt job reads its routing table. If a route is missing, the table is compared with those of a
few other nodes, the controls, to find the peers that nobody reaches.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from metalk8s_expand.cluster import calico
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import health, pod_routes
from metalk8s_expand.cluster.nodes.pod_routes import BGP_STARTUP_WAIT_S, Peer, RoutingTable
from metalk8s_expand.platform.clock import Clock, Task, collect_problems
from metalk8s_expand.platform.console.formatting import format_first_names, format_names
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.messages import Notice, to_notice

log = logging.getLogger(__name__)

# Salt's network.routes omits the gateways unless the host has netstat.
READ_FUNCTION = "cmd.run_stdout"
READ_TIMEOUT_S = 10.0
# For a minion that has missed a read. The job blocks, so it must end before the Lease does.
SLOW_READ_TIMEOUT_S = 30.0
# A minion may miss a job while it restarts. That of a joining node gets longer, or the node fails.
MAX_MISSED_READS = 2
MAX_MISSED_READS_IF_JOINING = 4
POLL_INTERVAL_S = 3.0
# How long routes may take to appear once the network Pod is Ready.
ROUTE_TIMEOUT_S = 60.0
# How long the tests of all nodes share a list of Nodes or a routing table that may be outdated.
MAX_CACHE_AGE_S = 15.0
# Besides the tested node and any one peer, this leaves at least two.
MAX_CONTROLS = 4
# Each poll of Calico's start is a Salt job, and holds up the other nodes.
BGP_POLL_INTERVAL_S = 10.0
# Each of these costs a request.
MAX_SUSPECTS = 10
# A dead peer also delays the readiness of calico-node, by at least 30 seconds.
READINESS_DELAY_S = 60.0
UNKNOWN = "its routes are unknown, because its minion does not respond"


@dataclass(frozen=True)
class RouteStatus:
    """What the routing table of one node shows."""

    has_responded: bool = True
    # Why the table says nothing about some or all peers.
    unchecked_reason: str = ""
    reaches_any_peer: bool = False
    # The Ready peers that count against this node.
    missing: Sequence[str] = ()
    # The Ready peers that the controls have no route to either.
    isolated: Sequence[str] = ()


class RouteCheck:
    """Reads the routes of the nodes of one command. ``joining`` names those that it adds."""

    def __init__(self, cluster: ClusterContext, clock: Clock, joining: Container[str]) -> None:
        self._cluster = cluster
        self._clock = clock
        self._peers: dict[str, Peer] = {}
        self._controls: Mapping[str, RoutingTable | None] = {}
        self._listed_at = self._unready_read_at = self._controls_read_at = -math.inf
        self.joining = joining
        # Two nodes that join together are a pair like any other, which the later one checks.
        self.passed: set[str] = set()

    def check(self, name: str, report_wait: Callable[[str], None]) -> Task[RouteStatus]:
        """Wait until no route is missing. On timeout, return the last table's status."""
        deadline = self._clock.monotonic() + ROUTE_TIMEOUT_S
        status = RouteStatus(has_responded=False)
        missed_reads = 0
        limit = MAX_MISSED_READS_IF_JOINING if name in self.joining else MAX_MISSED_READS
        while missed_reads < limit:
            latest = self.read_status(name, is_slow=missed_reads > 0)
            if latest.has_responded:
                status = latest
                if not status.missing or self._clock.monotonic() >= deadline:
                    break
                report_wait(describe_missing(name, status.missing).text)
            else:
                missed_reads += 1
                report_wait(UNKNOWN)
            yield POLL_INTERVAL_S
        if status.reaches_any_peer and not status.missing:
            self.passed.add(name)
            self._reread_peer(name)
        return status

    def read_status(self, name: str, is_slow: bool = False) -> RouteStatus:
        self._reread_unready_peers()
        peers = self._list_ready_peers(name)
        if not any(peer.gateway for peer in peers):
            reason = "no other Ready node uses Calico with BGP, or flannel with host-gw"
            return RouteStatus(unchecked_reason=reason)
        tables = self._read_tables([name], is_slow)
        if name not in tables:
            return RouteStatus(has_responded=False)
        if (table := tables[name]) is None:
            return RouteStatus(unchecked_reason="its minion cannot read the routing table")
        if all(peer.has_route_in(table) for peer in peers):
            return RouteStatus(reaches_any_peer=True)
        # A peer may have died or left since the Nodes were listed.
        peers = self._list_ready_peers(name, MAX_CACHE_AGE_S)
        return _compare(table, peers, self._read_controls(name))

    @cached_property
    def need_bgp(self) -> bool:
        return calico.routes_need_bgp(self._cluster.kube, self.list_peers())

    @property
    def advice(self) -> str:
        """What to do about a missing route."""
        if self.need_bgp:
            return "allow TCP 179 between these nodes, and check their calico-node Pods"
        return "check the network Pods of these nodes"

    def list_peers(self, excluded: str = "", max_age_s: float = math.inf) -> list[Peer]:
        if self._clock.monotonic() - self._listed_at >= max_age_s:
            peers = map(Peer.from_node, self._cluster.kube.nodes())
            self._peers = {peer.name: peer for peer in peers}
            self._listed_at = self._unready_read_at = self._clock.monotonic()
        return [peer for peer in self._peers.values() if peer.name != excluded]

    def is_unverified(self, peer: Peer) -> bool:
        return peer.awaits_test and peer.name in self.joining and peer.name not in self.passed

    def _list_ready_peers(self, excluded: str = "", max_age_s: float = math.inf) -> list[Peer]:
        peers = self.list_peers(excluded, max_age_s)
        return [peer for peer in peers if peer.is_ready and not self.is_unverified(peer)]

    def _reread_unready_peers(self) -> None:
        """Notice the Nodes that have recovered, without the cost of listing all Nodes."""
        peers = self.list_peers()
        if self._clock.monotonic() - self._unready_read_at >= MAX_CACHE_AGE_S:
            for peer in peers:
                if not peer.is_ready and peer.name not in self.joining:
                    self._reread_peer(peer.name)
            self._unready_read_at = self._clock.monotonic()

    def _reread_peer(self, name: str) -> None:
        if node_obj := self._cluster.kube.node(name):
            self._peers[name] = Peer.from_node(node_obj)

    def _read_controls(self, excluded: str) -> dict[str, RoutingTable]:
        if self._clock.monotonic() - self._controls_read_at >= MAX_CACHE_AGE_S:
            names = [peer.name for peer in self._list_ready_peers()]
            # Neighboring names tend to share a rack, and its faults.
            step = max(1, len(names) // MAX_CONTROLS)
            self._controls = self._read_tables(names[::step][:MAX_CONTROLS])
            self._controls_read_at = self._clock.monotonic()
        tables = self._controls.items()
        return {name: table for name, table in tables if table is not None and name != excluded}

    def _read_tables(
        self, names: Sequence[str], is_slow: bool = False
    ) -> dict[str, RoutingTable | None]:
        """Return the table of each minion that responds, or None if it cannot read it."""
        gateway = next((peer.gateway for peer in self._peers.values() if peer.gateway), "")
        command = f"ip -json {'-6' if ':' in gateway else '-4'} route"
        timeout_s = SLOW_READ_TIMEOUT_S if is_slow else READ_TIMEOUT_S
        # The job blocks, so renew the lock first.
        self._clock.tick()
        try:
            return self._cluster.minions().run_job(
                names, READ_FUNCTION, [command], timeout_s, is_slow, pod_routes.parse_table
            )
        except UnreachableError as error:
            log.warning("cannot read the routing tables: %s", error.summary)
            return {}


def describe_missing(name: str, peers: Sequence[str]) -> Notice:
    message = f"{name} has no route to the Pods of {format_names(peers)}"
    return Notice("pod-route-missing", message, name)


def _compare(
    table: RoutingTable, peers: Sequence[Peer], controls: Mapping[str, RoutingTable]
) -> RouteStatus:
    missing: list[str] = []
    isolated: list[str] = []
    for peer in peers:
        if peer.gateway and not peer.has_route_in(table):
            others = [each for name, each in controls.items() if name != peer.name]
            # Excusing the node takes evidence from a third one.
            is_isolated = others and not any(map(peer.has_route_in, others))
            (isolated if is_isolated else missing).append(peer.name)
    reaches_any_peer = any(peer.has_route_in(table) for peer in peers)
    reason = ""
    if not reaches_any_peer and not missing:
        reason = "no node has a route through another node"
    elif unrecognized := [peer.name for peer in peers if not peer.gateway]:
        reason = f"the network of {format_names(unrecognized)} is not recognized"
    return RouteStatus(True, reason, reaches_any_peer, missing, isolated)


@dataclass
class BgpStartup:
    """Recognizes that a new node has no routes only because Calico is waiting for another node.

    That is no fault of the new node, so the timeouts of its verification start once it is over.
    """

    kube: Kube
    clock: Clock
    routes: RouteCheck
    name: str
    has_failed: Callable[[str], bool]

    def __post_init__(self) -> None:
        self._started_at = self._answered_at = self.clock.monotonic()
        # When BIRD has certainly stopped waiting.
        self._deadline = math.inf
        self._next_poll = -math.inf
        self._reasons: Sequence[Notice] = ()

    def explain_wait(self, refresh: bool = False) -> Sequence[Notice]:
        """Return what Calico is waiting for. Without ``refresh``, that can be seconds old."""
        clock = self.clock
        if clock.monotonic() >= self._deadline:
            return ()
        if refresh or clock.monotonic() >= self._next_poll:
            self._reasons = collect_problems(self._find_reasons)
            self._next_poll = clock.monotonic() + BGP_POLL_INTERVAL_S
        # While the API is down, its error is the reason, but not forever.
        return () if clock.monotonic() - self._answered_at > BGP_STARTUP_WAIT_S else self._reasons

    def _find_reasons(self) -> list[Notice]:
        now = self.clock.monotonic()
        if not self.routes.need_bgp:
            peers = []
        elif self._is_cut_off(self.name):
            peers = self._list_dead_peers() if now - self._started_at < READINESS_DELAY_S else []
        elif peers := self._find_awaited_peers():
            self._deadline = min(self._deadline, now + BGP_STARTUP_WAIT_S)
        self._answered_at = now
        message = f"Calico waits up to {BGP_STARTUP_WAIT_S:.0f} s for {format_first_names(peers)}"
        return [to_notice(message)] if peers else []

    def _find_awaited_peers(self) -> list[str]:
        status = self.routes.read_status(self.name)
        if status.reaches_any_peer:
            self._deadline = -math.inf
            return []
        if dead := self._list_dead_peers():
            return dead
        if status.isolated and status.missing:
            return list(status.isolated)
        # A lack of routes proves nothing if the peer is still joining, or if no node has any.
        joining = filter(self.routes.is_unverified, self.routes.list_peers(self.name))
        suspects = [*(peer.name for peer in joining if peer.uses_bgp), *status.isolated]
        failed = list(filter(self.has_failed, suspects))
        return failed or list(filter(self._is_cut_off, suspects[:MAX_SUSPECTS]))

    def _list_dead_peers(self) -> list[str]:
        return pod_routes.list_dead_bgp_peers(self.routes.list_peers(self.name, MAX_CACHE_AGE_S))

    def _is_cut_off(self, name: str) -> bool:
        """One session makes calico-node Ready, even while it waits for others."""
        return bool(health.find_agent_problems(verification.list_agents(self.kube, [name])))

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
from metalk8s_expand.platform.messages import Command, Hint, Notice, to_notice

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
MISSING_CODE = "pod-route-missing"
UNKNOWN_ROUTES = "its routes are unknown, because its minion does not respond"


@dataclass(frozen=True)
class RouteStatus:
    """What the routing table of one node shows. The sequences have the names of Ready peers."""

    has_responded: bool = True
    # Why the table says nothing about some or all peers.
    unchecked_reason: str = ""
    reaches_any_peer: bool = False
    # The peers that count against this node.
    missing: Sequence[str] = ()
    # The peers that the controls have no route to either.
    isolated: Sequence[str] = ()


class RouteCheck:
    """Reads the routes of the nodes of one command. ``joining`` names those that it adds."""

    def __init__(self, cluster: ClusterContext, clock: Clock, joining: Container[str]) -> None:
        self._joining = joining
        self._cluster = cluster
        self._clock = clock
        self._peers: dict[str, Peer] = {}
        self._listed_at = -math.inf
        self._unready_read_at = -math.inf
        self._control_tables: Mapping[str, RoutingTable] = {}
        self._controls_read_at = -math.inf
        # The nodes that have passed. Two nodes that join together are a pair like any other, which
        # the later one checks.
        self._passed: set[str] = set()

    def check(self, name: str, report_wait: Callable[[str], None]) -> Task[RouteStatus]:
        """Wait until no route is missing. On timeout, return the status with the missing ones."""
        deadline = self._clock.monotonic() + ROUTE_TIMEOUT_S
        status = RouteStatus(has_responded=False)
        missed_reads = 0
        limit = MAX_MISSED_READS_IF_JOINING if name in self._joining else MAX_MISSED_READS
        while missed_reads < limit:
            latest = self.read_status(name, is_slow=missed_reads > 0)
            if latest.has_responded:
                status = latest
                if not status.missing or self._clock.monotonic() >= deadline:
                    break
                report_wait(describe_missing(name, status.missing).text)
            else:
                missed_reads += 1
                report_wait(UNKNOWN_ROUTES)
            yield POLL_INTERVAL_S
        if status.reaches_any_peer and not status.missing:
            self._passed.add(name)
            self._reread_peer(name)
        return status

    def has_passed(self, name: str) -> bool:
        """Return whether a check has found routes on this node, and none missing."""
        return name in self._passed

    def read_status(self, name: str, is_slow: bool = False) -> RouteStatus:
        self._reread_unready_peers()
        peers = self._list_ready_peers(name)
        if not any(peer.gateway for peer in peers):
            reason = "no other Ready node uses Calico with BGP, or flannel with host-gw"
            return RouteStatus(unchecked_reason=reason)
        tables = self._read_tables([name], is_slow)
        if name not in tables:
            return RouteStatus(has_responded=False)
        table = tables[name]
        if table is None:
            return RouteStatus(unchecked_reason="its minion cannot read the routing table")
        if all(peer.has_route_in(table) for peer in peers):
            return RouteStatus(reaches_any_peer=True)
        # A peer may have died or left since the Nodes were listed.
        peers = self._list_ready_peers(name, MAX_CACHE_AGE_S)
        controls = {key: value for key, value in self._read_controls().items() if key != name}
        return _compare(table, peers, controls)

    @cached_property
    def need_bgp(self) -> bool:
        return calico.routes_need_bgp(self._cluster.kube, self._list_peers())

    def list_dead_peers(self, name: str) -> list[str]:
        others = [peer for peer in self._list_peers(MAX_CACHE_AGE_S) if peer.name != name]
        return pod_routes.list_dead_bgp_peers(others)

    def list_joining_peers(self, name: str) -> list[str]:
        peers = self._list_peers(MAX_CACHE_AGE_S)
        joining = [peer.name for peer in peers if peer.uses_bgp and self._is_unverified(peer)]
        return [peer for peer in joining if peer != name]

    def build_hint(self, name: str) -> Hint:
        """Return the advice for a node with missing routes."""
        advice = "check the network Pods of these nodes"
        if self.need_bgp:
            advice = (
                "allow TCP 179 between these nodes on the workload plane, and check their"
                " calico-node Pods (one blocked peer withholds all routes of a new node for"
                f" {BGP_STARTUP_WAIT_S:.0f} s, so a later run may name fewer)"
            )
        return Hint(
            f"{advice}, then run the same command again; to see the routes, run on {name}: ",
            Command(f"ip {self._select_family()} route"),
        )

    def _list_peers(self, max_age_s: float = math.inf) -> list[Peer]:
        if self._clock.monotonic() - self._listed_at >= max_age_s:
            peers = map(Peer.from_node, self._cluster.kube.nodes())
            self._peers = {peer.name: peer for peer in peers}
            self._listed_at = self._unready_read_at = self._clock.monotonic()
        return list(self._peers.values())

    def _reread_unready_peers(self) -> None:
        """Notice the Nodes that have recovered, without the cost of listing all Nodes."""
        peers = self._list_peers()
        if self._clock.monotonic() - self._unready_read_at < MAX_CACHE_AGE_S:
            return
        for peer in peers:
            if not peer.is_ready and peer.name not in self._joining:
                self._reread_peer(peer.name)
        self._unready_read_at = self._clock.monotonic()

    def _reread_peer(self, name: str) -> None:
        if node_obj := self._cluster.kube.node(name):
            self._peers[name] = Peer.from_node(node_obj)

    def _list_ready_peers(self, excluded: str = "", max_age_s: float = math.inf) -> list[Peer]:
        return [
            peer
            for peer in self._list_peers(max_age_s)
            if peer.is_ready and peer.name != excluded and not self._is_unverified(peer)
        ]

    def _is_unverified(self, peer: Peer) -> bool:
        return peer.awaits_test and peer.name in self._joining and peer.name not in self._passed

    def _read_controls(self) -> Mapping[str, RoutingTable]:
        if self._clock.monotonic() - self._controls_read_at >= MAX_CACHE_AGE_S:
            names = [peer.name for peer in self._list_ready_peers()]
            # Neighboring names tend to share a rack, and its faults.
            step = max(1, len(names) // MAX_CONTROLS)
            tables = self._read_tables(names[::step][:MAX_CONTROLS])
            self._control_tables = {key: each for key, each in tables.items() if each is not None}
            self._controls_read_at = self._clock.monotonic()
        return self._control_tables

    def _read_tables(
        self, names: Sequence[str], is_slow: bool = False
    ) -> dict[str, RoutingTable | None]:
        """Return the table of each minion that responds, or None if it cannot read it."""
        command = f"ip -json {self._select_family()} route"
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

    def _select_family(self) -> str:
        gateway = next((peer.gateway for peer in self._peers.values() if peer.gateway), "")
        return "-6" if ":" in gateway else "-4"


class BgpStartup:
    """Recognizes that a new node has no routes only because Calico is waiting for another node.

    That is no fault of the new node, so the timeouts of its verification start once it is over.
    """

    def __init__(
        self,
        kube: Kube,
        clock: Clock,
        routes: RouteCheck,
        name: str,
        has_failed: Callable[[str], bool],
    ) -> None:
        self._kube = kube
        self._clock = clock
        self._routes = routes
        self._name = name
        self._has_failed = has_failed
        # When BIRD has certainly stopped waiting, by the monotonic clock.
        self._deadline = math.inf
        self._started_at = self._last_response = clock.monotonic()
        self._next_poll = -math.inf
        self._reasons: Sequence[Notice] = ()

    def explain_wait(self, refresh: bool = False) -> Sequence[Notice]:
        """Return what Calico is waiting for, or nothing if it is not waiting.

        Without ``refresh``, the result can be a few seconds old.
        """
        clock = self._clock
        if clock.monotonic() >= self._deadline:
            return ()
        if refresh or clock.monotonic() >= self._next_poll:
            self._reasons = collect_problems(self._find_reasons)
            self._next_poll = clock.monotonic() + BGP_POLL_INTERVAL_S
        # While the API is down, its error is the reason.
        is_outage_too_long = clock.monotonic() - self._last_response > BGP_STARTUP_WAIT_S
        return () if is_outage_too_long else self._reasons

    def _find_reasons(self) -> list[Notice]:
        now = self._clock.monotonic()
        if not self._routes.need_bgp:
            peers = []
        elif self._is_cut_off(self._name):
            is_early = now - self._started_at < READINESS_DELAY_S
            peers = self._routes.list_dead_peers(self._name) if is_early else []
        elif peers := self._find_awaited_peers():
            self._deadline = min(self._deadline, now + BGP_STARTUP_WAIT_S)
        self._last_response = now
        if not peers:
            return []
        message = (
            f"Calico sets up no routes until {format_first_names(peers)} can be reached, or"
            f" {BGP_STARTUP_WAIT_S:.0f} s have passed"
        )
        return [to_notice(message)]

    def _find_awaited_peers(self) -> list[str]:
        name, routes = self._name, self._routes
        status = routes.read_status(name)
        if status.reaches_any_peer:
            self._deadline = -math.inf
            return []
        if dead := routes.list_dead_peers(name):
            return dead
        if status.isolated and status.missing:
            return list(status.isolated)
        # A lack of routes proves nothing if the peer is still joining, or if no node has any.
        suspects = [*routes.list_joining_peers(name), *status.isolated]
        failed = [peer for peer in suspects if self._has_failed(peer)]
        return failed or list(filter(self._is_cut_off, suspects[:MAX_SUSPECTS]))

    def _is_cut_off(self, name: str) -> bool:
        """One session makes calico-node Ready, even while it waits for others."""
        return bool(health.find_agent_problems(verification.list_agents(self._kube, [name])))


def describe_missing(name: str, peers: Sequence[str]) -> Notice:
    message = f"{name} has no route to the Pods of {format_names(peers)}"
    return Notice(MISSING_CODE, message, name)


def _compare(
    table: RoutingTable, peers: Sequence[Peer], controls: Mapping[str, RoutingTable]
) -> RouteStatus:
    unrecognized = [peer.name for peer in peers if not peer.gateway]
    unrouted = [peer for peer in peers if peer.gateway and not peer.has_route_in(table)]
    missing: list[str] = []
    isolated: list[str] = []
    for peer in unrouted:
        others = [each for name, each in controls.items() if name != peer.name]
        # Excusing the node takes evidence from a third one.
        is_isolated = others and not any(map(peer.has_route_in, others))
        (isolated if is_isolated else missing).append(peer.name)
    reaches_any_peer = any(peer.has_route_in(table) for peer in peers)
    reason = ""
    if not reaches_any_peer and not missing:
        reason = "no node has a route through another node"
    elif unrecognized:
        reason = f"the network of {format_names(unrecognized)} is not recognized"
    return RouteStatus(
        unchecked_reason=reason,
        reaches_any_peer=reaches_any_peer,
        missing=missing,
        isolated=isolated,
    )

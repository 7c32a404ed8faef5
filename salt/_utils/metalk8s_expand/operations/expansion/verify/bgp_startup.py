"""Recognize that a new node has no routes only because Calico is waiting for another node.

``pod_routes.BGP_STARTUP_WAIT_S`` describes that wait. It is no fault of the new node, so the
timeouts of its verification start once it is over.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from metalk8s_expand.cluster.nodes.pod_routes import BGP_STARTUP_WAIT_S
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.platform.clock import collect_problems
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.problems import Problem, to_problem

# Each poll is a Salt job, and holds up the other nodes.
POLL_INTERVAL_S = 10.0
# Each of these costs a request.
MAX_SUSPECTS = 10
# A dead peer also delays the readiness of calico-node, by at least 30 seconds.
READINESS_DELAY_S = 60.0


class BgpStartup:
    def __init__(self, expansion: Expansion, name: str) -> None:
        self._run = expansion.run
        self._routes = expansion.pod_test.routes
        self._name = name
        self._errors = expansion.errors
        # When BIRD has certainly stopped waiting, by the monotonic clock.
        self._deadline = math.inf
        self._started_at = self._last_response = self._run.clock.monotonic()
        self._next_poll = -math.inf
        self._reasons: Sequence[Problem] = ()

    def explain_wait(self, refresh: bool = False) -> Sequence[Problem]:
        """Return what Calico is waiting for, or nothing if it is not waiting.

        Without ``refresh``, the result can be a few seconds old.
        """
        clock = self._run.clock
        if clock.monotonic() >= self._deadline:
            return ()
        if refresh or clock.monotonic() >= self._next_poll:
            self._reasons = collect_problems(self._find_reasons)
            self._next_poll = clock.monotonic() + POLL_INTERVAL_S
        # While the API is down, its error is the reason.
        is_outage_too_long = clock.monotonic() - self._last_response > BGP_STARTUP_WAIT_S
        return () if is_outage_too_long else self._reasons

    def _find_reasons(self) -> list[Problem]:
        now = self._run.clock.monotonic()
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
        return [to_problem(message)]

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
        failed = [peer for peer in suspects if peer in self._errors]
        return failed or list(filter(self._is_cut_off, suspects[:MAX_SUSPECTS]))

    def _is_cut_off(self, name: str) -> bool:
        """One session makes calico-node Ready, even while it waits for others."""
        return bool(verification.find_node_daemon_problems(self._run.cluster, [name]))

"""Keep the unfinished nodes fewer than the working ones, if the monitor counts them as peers.

Such a monitor of the Pod network also probes the nodes that are still being deployed, which nobody
can reach yet. If they are as many as the working nodes, the working nodes are tainted and their
Pods are evicted.
"""

from __future__ import annotations

import logging

from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.platform.clock import NEXT_TURN, Task
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError, ExpandError

log = logging.getLogger(__name__)


class PeerLimit:
    """Delays the start of new nodes. The limit rises with each node that joins."""

    def __init__(self, expansion: Expansion, plan: Plan) -> None:
        self._expansion = expansion
        self._may_reject = plan.allows_canary
        self._limited: set[str] = set()
        self._running: set[str] = set()
        self._working: set[str] = set()
        # The nodes that were broken before the run, or that have failed in it and kept their Node.
        self._broken: set[str] = set()
        # The Ready nodes that did not report a working Pod network when the plan was made.
        self._unconfirmed: set[str] = set()
        network = plan.pod_network
        if network and network.counts_unfinished:
            self._limited = plan.deploying - network.connected
            self._working = set(network.connected)
            self._broken = {*network.problems, *network.not_ready}
            self._unconfirmed = set(network.problems)

    def confirm_ready_nodes(self) -> None:
        """Record that every Ready node now reports a working Pod network."""
        recovered = self._unconfirmed.difference(self._expansion.errors)
        self._working |= recovered
        self._broken -= recovered

    def run(self, name: str, task: Task[None]) -> Task[None]:
        """Run a node's task once that is safe, or record an error if waiting cannot make it so."""
        if name not in self._limited:
            yield from task
            return
        # A node that is deployed alone is finished by the time that it enters the list.
        while self._running and self._count_unreachable_with(name) >= len(self._working):
            yield NEXT_TURN
        is_outnumbered = len(self._broken) > len(self._working)
        if is_outnumbered and self._may_reject and name not in self._broken:
            self._expansion.errors[name] = self._build_error()
            return
        self._running.add(name)
        try:
            yield from task
        finally:
            self._running.discard(name)
        if self._expansion.nodes[name].is_finished:
            self._working.add(name)
            self._broken.discard(name)
        elif name in self._expansion.errors and self._may_have_node(name):
            self._broken.add(name)

    def _count_unreachable_with(self, name: str) -> int:
        return len(self._broken) + len({name, *self._running} - self._broken)

    def _may_have_node(self, name: str) -> bool:
        try:
            return self._expansion.run.cluster.kube.node(name) is not None
        except ExpandError as error:
            log.debug("node %s: assuming that its Node still exists: %s", name, error.message)
            return True

    def _build_error(self) -> DeployError:
        names = sorted(self._broken)
        return DeployError(
            f"not added, because the unfinished or unreachable nodes ({format_first_names(names)})"
            " outnumber the working ones, whose workloads MetalK8s would evict",
            code="pod-network-unconfirmed",
            hint="fix or remove those nodes, and run the same command again",
        )

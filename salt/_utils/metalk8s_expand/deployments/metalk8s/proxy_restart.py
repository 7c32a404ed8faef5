"""Restart those of MetalK8s's API proxies that cannot be reloaded, and decide when to stop."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.deployments.cluster_wide import stale_proxies
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.deployments.metalk8s import proxies as metalk8s_proxies
from metalk8s_expand.deployments.metalk8s import proxy_recovery
from metalk8s_expand.deployments.metalk8s.proxies import Proxies
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.kubernetes.conflicts import TimeLimit, retry_on_conflict
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.runs.operation import Operation
from metalk8s_expand.runs.output.wait_notice import WaitNotice

# Stop restarting proxies after this many failures. Their cause could cut every node off the API.
MAX_FAILURES = 2
# A node that is cut off stays Ready for up to a minute, which is fewer restarts than this.
WATCHED_RESTARTS = 5
# A slow kubelet may replace the bootstrap node's proxy only after the state has returned.
API_TIMEOUT_S = 45.0


class Restarts:
    """Restarts MetalK8s's proxies one at a time, and keeps the results if that is interrupted."""

    def __init__(self, operation: Operation, proxies: Proxies) -> None:
        self._operation = operation
        self._run = operation.run
        self._proxies = proxies
        # For each restarted node, the Pods that were not Ready before.
        self._restarted: dict[str, Collection[str]] = {}
        self.returns: dict[str, object] = {}
        self.updated: list[str] = []
        self.with_wrong_servers: list[str] = []

    def restart(self, names: Sequence[str]) -> None:
        """Restart these proxies until too many fail, or a node goes down."""
        if broken := self._proxies.broken:
            self._operation.problems += map(self._describe_broken, broken)
            return
        run = self._run
        failures = 0
        for name in names:
            node_obj = self._proxies.nodes[name]
            if failures and metalk8s_proxies.is_bootstrap(node_obj):
                continue
            if failures == MAX_FAILURES:
                return
            unready = retry_on_conflict(
                partial(self._mark_restarting, name), TimeLimit(API_TIMEOUT_S, run.clock)
            )
            if unready is None:
                return
            run.progress("", "proxies", f"restarting the API proxy of {name}")
            self.returns[name] = metalk8s_proxies.restart(run.cluster, node_obj, run.clock)
            if metalk8s_proxies.was_rejected(self.returns[name]):
                continue
            self._restarted[name] = unready
            if not stale_proxies.has_succeeded(self.returns[name]):
                failures += 1

    def verify(self) -> None:
        """Wait for the restarted nodes. Those that recover with the right servers are updated."""
        if not self._restarted:
            return
        run = self._run
        kube = run.cluster.kube
        names = format_first_names(list(self._restarted))
        run.progress("", "proxies", f"waiting for the system Pods on {names} to be Ready")
        notice = WaitNotice(run.progress, run.clock, "", "proxies")
        unrecovered = proxy_recovery.wait_for_nodes(
            kube, self._restarted, run.stoppable_clock, notice.update
        )
        self._operation.problems += unrecovered.values()
        recovered = [name for name in self._restarted if name not in unrecovered]
        states = metalk8s_proxies.read_states(run.cluster.minions(), recovered)
        for name in recovered:
            if not stale_proxies.has_succeeded(self.returns[name]):
                continue
            metalk8s_proxies.unmark_restarting(kube, name)
            state = states.get(name)
            if state is None or state.stale_container:
                continue
            if self._proxies.is_current(state):
                self.updated.append(name)
            elif state.servers:
                self.with_wrong_servers.append(name)
        stale_proxies.unmark_stale(kube, self.updated)

    def _describe_broken(self, name: str) -> Problem:
        message = Hint(
            "it is not Ready since the restart of its API proxy, so no other proxy is restarted; ",
            metalk8s_proxies.build_repair_hint(self._run.cluster, self._proxies.nodes[name]),
            "; if the node is down for another reason, run this on the bootstrap node, then"
            " the same command again: ",
            Command(f"kubectl annotate node {name} {metalk8s_proxies.RESTART_ANNOTATION}-"),
        )
        return label_with_node("proxy-restart-unrecovered", name, message)

    def _mark_restarting(self, name: str) -> Collection[str] | None:
        """Annotate a Node and return its unready Pods. Return None if a restarted node is down."""
        kube = self._run.cluster.kube
        recent = map(kube.node, list(self._restarted)[-WATCHED_RESTARTS:])
        if any(health.find_ready_problems(node_obj) for node_obj in recent if node_obj):
            return None
        self._run.ensure_can_continue(f"restarting the API proxy of {name}")
        node_obj = self._proxies.nodes[name]
        if metalk8s_proxies.is_restarting(node_obj):
            # An earlier restart may be the reason why any other Pod is not Ready.
            return metalk8s_proxies.get_unready_before_restart(node_obj)
        unready = verification.find_unready_essential_pods(kube, node_obj)
        metalk8s_proxies.mark_restarting(kube, name, unready)
        return unready

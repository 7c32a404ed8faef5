"""Keep new nodes from outnumbering the working ones while their Pod network is unproven.

MetalK8s evicts the workloads of any node that reaches Pods on fewer than half of the others. If
many new nodes cannot be reached, the existing nodes are that minority. ``scheduling`` therefore
sends a canary ahead. Some releases even count the nodes that are still being deployed.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.verify.node_verification import POD_NETWORK_TIMEOUT_S
from metalk8s_expand.platform.clock import Pending, Task, Wait, retry
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import DeployError, ExpandError
from metalk8s_expand.platform.messages import to_notice
from metalk8s_expand.platform.salt.orchestration_result import truncate_failures
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems

UNCONFIRMED_CODE = "pod-network-unconfirmed"
# This is longer than usual because each poll lists all Nodes.
POLL_INTERVAL_S = 3.0


class NetworkGuard:
    def __init__(self, expansion: Expansion, plan: Plan) -> None:
        self._expansion = expansion
        self._may_reject = plan.allows_canary
        # The nodes that the monitor would count as unreachable during their deployment.
        self._counted: set[str] = set()
        self._working: set[str] = set()
        # The nodes that were broken before the run, or that have failed in it and kept their Node.
        self._broken: set[str] = set()
        if (network := plan.pod_network) and network.counts_unfinished:
            self._counted = plan.deploying - network.connected
            self._working = set(network.connected)
            self._broken = {*network.problems, *network.not_ready}

    def admits(self, name: str, joining: Collection[str]) -> bool:
        """Return whether a node may start beside others. Alone, it ends before it is counted."""
        if name not in self._counted or not (others := self._counted.intersection(joining)):
            return True
        return len(self._broken) + len({name, *others} - self._broken) < len(self._working)

    def check(self, name: str) -> DeployError | None:
        """Return an error if the node must not start, however long it waits."""
        is_outnumbered = len(self._broken) > len(self._working)
        if not (is_outnumbered and self._may_reject and name in self._counted - self._broken):
            return None
        return DeployError(
            "not added, because the unfinished or unreachable nodes"
            f" ({format_first_names(sorted(self._broken))}) outnumber the working ones, whose"
            " workloads MetalK8s would evict",
            code=UNCONFIRMED_CODE,
            hint="fix or remove those nodes, and run the same command again",
        )

    def record_end(self, name: str) -> None:
        expansion = self._expansion
        if name in self._counted and expansion.nodes[name].is_finished:
            self._working.add(name)
            self._broken.discard(name)
        elif name in self._counted and name in expansion.errors:
            # If that is unknown, its Node may still exist.
            with suppress(ExpandError):
                if expansion.run.cluster.kube.node(name) is None:
                    return
            self._broken.add(name)

    def confirm(self) -> Task[ExpandError | None]:
        """Wait until every Ready node reports a working Pod network, or the run is stopped."""
        expansion, run = self._expansion, self._expansion.run
        notice = WaitNotice(run.progress, run.clock, "", "canary")

        def check() -> Pending | ExpandError | None:
            if run.stop_requested():
                return None
            network = pod_network.observe(run.cluster.kube.nodes())
            if network and not network.problems:
                recovered = self._broken.intersection(network.connected).difference(
                    expansion.errors
                )
                self._working |= recovered
                self._broken -= recovered
                return None
            problems = [to_notice("no Ready node reports on the Pod network any longer")]
            if network:
                problems = truncate_failures(list(network.problems.values()))
            notice.update(describe_problems(problems))
            error = DeployError(
                "not added, because the Pod network between the cluster's nodes is not confirmed,"
                " so MetalK8s might evict their workloads",
                code=UNCONFIRMED_CODE,
                problems=problems,
                hint="fix the Pod network of these nodes, and run the same command again. If only"
                " node-problem-detector is broken, set metalk8s_expand:canary to false",
            )
            # The verify step of a failed node has already waited for its network.
            has_waited = network and not expansion.errors.keys().isdisjoint(network.problems)
            return error if has_waited else Pending(problems, error)

        wait = Wait(
            "the Pod network", POD_NETWORK_TIMEOUT_S, POLL_INTERVAL_S, code=UNCONFIRMED_CODE
        )
        try:
            return (yield from retry(wait, check, run.clock))
        except ExpandError as error:
            return error

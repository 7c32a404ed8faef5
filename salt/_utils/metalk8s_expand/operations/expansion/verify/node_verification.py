"""The ``verify`` step: wait until a node is healthy, and prove that a deployed one runs Pods."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.health import pod_network, pod_subnets, verification
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.installers import get_installer
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.expansion.roles import mark_verified
from metalk8s_expand.operations.expansion.verify import network_pods, pod_verification
from metalk8s_expand.operations.pod_test import routes
from metalk8s_expand.platform.clock import (
    Task,
    Wait,
    call_while_waiting,
    collect_problems,
    poll_problems,
)
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.messages import Hint, Notice, label_with_node, to_notice
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.output.progress import WaitNotice, describe_problems
from metalk8s_expand.runs.steps import StepName

# The kubelet waits up to five minutes before it restarts a crash-looping Pod.
VERIFY_TIMEOUT_S = 420.0
# node-problem-detector checks the Pod network every 30 seconds.
POD_NETWORK_TIMEOUT_S = 120.0
# The controller manager assigns a subnet within a second, unless it is restarting.
SUBNET_TIMEOUT_S = 60.0
# A restarted kubelet updates its Node within ten seconds.
KUBELET_VERSION_TIMEOUT_S = 20.0


def verify_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Raise DeployError unless the node is healthy, and its kubelet has run during this run."""
    task = _Verification(expansion, node).verify()
    if expansion.plans[node.name].has_step(StepName.DEPLOY):
        return expansion.hosts.run_while_up(node.name, StepName.VERIFY, task)
    return task


class _Verification:
    def __init__(self, expansion: Expansion, node: NodeSpec) -> None:
        self.expansion, self.run = expansion, expansion.run
        self.node, self.name = node, node.name
        self.kube = self.run.cluster.kube
        self.routes = expansion.pod_test.routes
        self.notice = WaitNotice(self.run.progress, self.run.clock, self.name, StepName.VERIFY)

    def verify(self) -> Task[None]:
        expansion, run, name = self.expansion, self.run, self.name
        if not expansion.plans[name].enters_service:
            yield from self._wait_until_healthy()
            self._mark_roles_verified()
            return
        yield from cordons.hold_for_verification(expansion, name)
        yield from self._wait_for_subnet()
        for pause in expansion.deferred_work.check_daemon_sets(name):
            self.notice.update("waiting for the node's DaemonSet Pods")
            yield pause
        bgp = routes.BgpStartup(
            self.kube, run.clock, self.routes, name, lambda peer: peer in expansion.errors
        )
        with closing(pod_verification.NodeTrial(expansion, self.node)) as trial:
            if expansion.monitors_pod_network:
                # Both wait for new Pods on the node, and neither needs the other.
                advance = partial(trial.advance, lambda: self._can_test(bgp))
                yield from call_while_waiting(self._wait_for_monitor(bgp), advance)
            yield from self._wait_until_healthy()
            yield from self._check_kubelet_version()
            yield from self._wait_for_bgp(bgp)
            self._mark_roles_verified()
            if expansion.monitors_pod_network and not self._has_report():
                message = f"node-problem-detector has not reported {pod_network.ANY_CONDITION}"
                expansion.notes.append(label_with_node("pod-network-unverified", name, message))
            yield from trial.finish(self.notice)
        run.journal.redeployment_checked(name, has_passed=True)
        yield from cordons.end_hold(expansion, name)

    def _mark_roles_verified(self) -> None:
        if self.expansion.plans[self.name].role_change.added:
            mark_verified(self.run, self.name)

    def _poll(self, wait: Wait, find_problems: Callable[[], Sequence[Notice]]) -> Task[float]:
        wait = replace(wait, error=DeployError, log=verification.LOG_LOCATION)
        return poll_problems(wait, self.notice.watch(find_problems), self.run.clock)

    def _judge(self) -> list[Notice]:
        scope, heartbeats = verification.AFTER_DEPLOYMENT, self.expansion.heartbeats
        return verification.find_node_problems(self.run.cluster, self.node, scope, heartbeats)

    def _can_test(self, bgp: routes.BgpStartup) -> bool:
        return not (collect_problems(self._judge) or bgp.explain_wait())

    def _wait_until_healthy(self) -> Task[float]:
        name, planned = self.name, self.expansion.plans[self.name].diagnosis.hint
        wait = Wait(
            "the node to be healthy and match its declaration",
            VERIFY_TIMEOUT_S,
            hint=lambda problems: planned or verification.choose_hint(name, problems) or RETRY_HINT,
            explain=partial(network_pods.explain, self.run, name),
            code="node-unhealthy",
        )
        return self._poll(wait, self._judge)

    def _wait_for_subnet(self) -> Task[None]:
        def find_problems() -> list[Notice]:
            node_obj = self.kube.node(self.name) if self.expansion.uses_pod_subnets else None
            return pod_subnets.find_subnet_problems(node_obj) if node_obj else []

        code = "pod-cidr-missing"
        wait = Wait("a subnet for the node's Pods", SUBNET_TIMEOUT_S, hint=RETRY_HINT, code=code)
        try:
            yield from self._poll(wait, find_problems)
        except DeployError as error:
            # An API that is down says nothing about the subnet. The next check waits for it.
            if any(isinstance(each, Notice) and each.code == code for each in error.problems):
                raise

    def _wait_for_monitor(self, bgp: routes.BgpStartup) -> Task[None]:
        """Wait until node-problem-detector reports that the node's Pod network works."""
        name = self.name

        def find_problems() -> Sequence[Notice]:
            node_obj = self.kube.node(name)
            termination.ensure_not_terminating(node_obj, "verify", self.node)
            if reasons := bgp.explain_wait():
                return reasons
            if node_obj is None:
                return [pod_network.describe_missing_report(name)]
            if pod_network.has_network_condition(node_obj):
                return pod_network.find_problems(node_obj)
            # The detector runs in a Pod, which such a node does not start.
            causes = health.find_pressure(node_obj) + health.find_ready_problems(node_obj)
            return [*causes, pod_network.describe_missing_report(name)]

        def explain(problems: Sequence[Notice]) -> Sequence[Notice]:
            with suppress(UnreachableError):
                if missing := self.routes.read_status(name).missing:
                    advice = f"; {self.routes.advice}"
                    problems = [*problems, routes.describe_missing(name, missing).extend(advice)]
            return network_pods.explain(self.run, name, problems)

        wait = Wait(
            "the node to reach the Pods of the other nodes",
            POD_NETWORK_TIMEOUT_S,
            hint="repair its network Pod or workload plane, and run the same command again",
            explain=explain,
            code="pod-network-unavailable",
            has_progressed=lambda: bool(bgp.explain_wait()),
        )
        try:
            yield from self._poll(wait, find_problems)
        except DeployError:
            # If the node has not reported at all, continue: the other checks may reveal why.
            if self._has_report():
                raise

    def _has_report(self) -> bool:
        return pod_network.has_network_condition(self.kube.node(self.name) or {})

    def _wait_for_bgp(self, bgp: routes.BgpStartup) -> Task[None]:
        if not bgp.explain_wait(refresh=True):
            return
        while reasons := bgp.explain_wait():
            self.notice.update(describe_problems(reasons))
            yield routes.POLL_INTERVAL_S
        if self.expansion.monitors_pod_network:
            # Its first report can be from before it knew any peer, and may have changed since.
            yield from self._wait_for_monitor(bgp)

    def _check_kubelet_version(self) -> Task[None]:
        """States can succeed without installing their kubelet, when no package fits the grains."""
        cluster, node, options = self.run.cluster, self.node, self.expansion.options
        expected = get_installer(cluster, node).read_kubelet_version(cluster, node.version)
        if not expected:
            return

        def find_problems() -> list[Notice]:
            actual = health.get_kubelet_version(self.kube.node(node.name) or {}) or "unknown"
            # A prefix or a build suffix does not count.
            if re.findall(r"\d+", actual)[:3] == re.findall(r"\d+", expected)[:3]:
                return []
            message = f"its kubelet is {actual}, but {format_saltenv(node.version)} has {expected}"
            return [to_notice(sanitize(message))]

        replacement = pod_verification.build_replacement_command(self.expansion)
        hint = Hint(
            "remove any other kubelet, dnf version lock or os grain from the host, and then: ",
            node.command(redeploy=True, plan=options.plan, probe=options.probe),
            Hint("; then finish the replacement: ", replacement) if replacement else "",
        )
        what = "the node to run the kubelet of its saltenv"
        wait = Wait(what, KUBELET_VERSION_TIMEOUT_S, hint=hint, code="wrong-kubelet-version")
        try:
            yield from self._poll(wait, find_problems)
        except DeployError:
            self.run.journal.redeployment_checked(node.name, has_passed=False)
            # Without this mark, which probe=False omits, it looks like an interrupted upgrade.
            yield from pod_verification.mark_pending(self.expansion, node.name)
            raise

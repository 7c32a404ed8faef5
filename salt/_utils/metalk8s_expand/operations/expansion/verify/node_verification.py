"""The ``verify`` step: wait until a node is healthy, and prove that a deployed one runs Pods."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing, suppress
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
from metalk8s_expand.platform.messages import (
    Command,
    Hint,
    Notice,
    Text,
    label_with_node,
    to_notice,
)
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
    task = _verify(expansion, node)
    if expansion.plans[node.name].has_step(StepName.DEPLOY):
        return expansion.hosts.run_while_up(node.name, StepName.VERIFY, task)
    return task


def _verify(expansion: Expansion, node: NodeSpec) -> Task[None]:
    run, name = expansion.run, node.name
    node_plan = expansion.plans[name]
    enters_service = node_plan.enters_service
    is_monitored = expansion.monitors_pod_network and enters_service
    notice = WaitNotice(run.progress, run.clock, name, StepName.VERIFY)
    if enters_service:
        yield from cordons.hold_for_verification(expansion, name)
        yield from _wait_for_subnet(expansion, name)
        for pause in expansion.deferred_work.check_daemon_sets(name):
            notice.update("waiting for the node's DaemonSet Pods")
            yield pause
    waits = _Waits(expansion, node, notice)
    test = pod_verification.EarlyTest(
        partial(pod_verification.run_test, expansion, name), run.clock
    )
    with closing(test):
        if is_monitored:
            yield from waits.test_until_first_report(test)
        yield from waits.wait_until_healthy(node_plan.hint)
        if enters_service:
            yield from _verify_kubelet_version(expansion, node)
            yield from waits.wait_for_bgp(is_monitored)
        if node_plan.role_change.added:
            mark_verified(run, name)
        if is_monitored and not waits.has_pod_network_report():
            message = (
                "cannot verify that it reaches the Pods of the other nodes, because"
                f" node-problem-detector has not reported {pod_network.ANY_CONDITION} for it"
            )
            expansion.notes.append(label_with_node("pod-network-unverified", name, message))
        if enters_service:
            yield from pod_verification.verify_pods(expansion, node, test, notice)
            run.journal.redeployment_checked(name, has_passed=True)
            yield from cordons.end_hold(expansion, name)


class _Waits:
    """The waits for one node's health and for its Pod network."""

    def __init__(self, expansion: Expansion, node: NodeSpec, notice: WaitNotice) -> None:
        self._run = run = expansion.run
        self._node = node
        self._notice = notice
        self._may_test = expansion.options.probe is not False
        self._routes = expansion.pod_test.routes
        self._bgp = routes.BgpStartup(
            run.cluster.kube,
            run.clock,
            self._routes,
            node.name,
            has_failed=lambda peer: peer in expansion.errors,
        )
        self._judge = partial(
            verification.find_node_problems,
            run.cluster,
            node,
            verification.AFTER_DEPLOYMENT,
            expansion.heartbeats,
        )

    def wait_until_healthy(self, planned_hint: Text | None) -> Task[None]:
        name = self._node.name
        wait = Wait(
            "the node to be healthy and match its declaration",
            VERIFY_TIMEOUT_S,
            hint=lambda found: planned_hint or verification.choose_hint(name, found) or RETRY_HINT,
            explain=partial(network_pods.explain, self._run, name),
            log=verification.LOG_LOCATION,
            error=DeployError,
            code="node-unhealthy",
        )
        yield from poll_problems(wait, self._notice.watch(self._judge), self._run.clock)

    def test_until_first_report(self, test: pod_verification.EarlyTest) -> Task[None]:
        """Wait for the monitor of the Pod network, and advance the Pod test meanwhile."""
        has_retried_monitor = False

        def can_test() -> bool:
            return self._may_test and not (
                collect_problems(self._judge) or self._bgp.explain_wait()
            )

        def advance() -> None:
            nonlocal has_retried_monitor
            test.advance(can_test)
            # A monitor that started without routes would report a failure until its next check.
            if not has_retried_monitor and self._routes.has_passed(self._node.name):
                has_retried_monitor = True
                network_pods.retry_monitor(self._run, self._node.name)

        return call_while_waiting(self._wait_for_pod_network(), advance)

    def wait_for_bgp(self, is_monitored: bool) -> Task[None]:
        """Wait for as long as Calico does."""
        if not self._bgp.explain_wait(refresh=True):
            return
        while reasons := self._bgp.explain_wait():
            self._notice.update(describe_problems(reasons))
            yield routes.POLL_INTERVAL_S
        if is_monitored:
            # Its first report can be from before it knew any peer, and may have changed since.
            yield from self._wait_for_pod_network()

    def has_pod_network_report(self) -> bool:
        return pod_network.has_network_condition(self._run.cluster.kube.node(self._node.name) or {})

    def _judge_pod_network(self) -> Sequence[Notice]:
        name = self._node.name
        node_obj = self._run.cluster.kube.node(name)
        termination.ensure_not_terminating(node_obj, "verify", self._node)
        if reasons := self._bgp.explain_wait():
            return reasons
        if node_obj is None:
            return [pod_network.describe_missing_report(name)]
        if pod_network.has_network_condition(node_obj):
            return pod_network.find_problems(node_obj)
        # The detector runs in a Pod, which such a node does not start.
        causes = health.find_pressure(node_obj) + health.find_ready_problems(node_obj)
        return [*causes, pod_network.describe_missing_report(name)]

    def _wait_for_pod_network(self) -> Task[None]:
        run, name = self._run, self._node.name

        def explain(problems: Sequence[Notice]) -> Sequence[Notice]:
            with suppress(UnreachableError):
                if missing := self._routes.read_status(name).missing:
                    problems = [*problems, routes.describe_missing(name, missing)]
            return network_pods.explain(run, name, problems)

        def choose_hint(problems: Sequence[Notice]) -> Text:
            if any(problem.code == routes.MISSING_CODE for problem in problems):
                return self._routes.build_hint(name)
            return "repair its network Pod or workload plane, and run the same command again"

        wait = Wait(
            "the node to reach the Pods of the other nodes",
            POD_NETWORK_TIMEOUT_S,
            hint=choose_hint,
            explain=explain,
            log=verification.LOG_LOCATION,
            error=DeployError,
            code="pod-network-unavailable",
            has_progressed=lambda: bool(self._bgp.explain_wait()),
        )
        try:
            yield from poll_problems(wait, self._notice.watch(self._judge_pod_network), run.clock)
        except DeployError:
            # If the node has not reported at all, continue: the other checks may reveal why.
            if self.has_pod_network_report():
                raise


def _wait_for_subnet(expansion: Expansion, name: str) -> Task[None]:
    def find_problems() -> list[Notice]:
        node_obj = expansion.run.cluster.kube.node(name) if expansion.uses_pod_subnets else None
        return pod_subnets.find_subnet_problems(node_obj) if node_obj else []

    wait = Wait(
        "the node to get a subnet for its Pods",
        SUBNET_TIMEOUT_S,
        hint=RETRY_HINT,
        error=DeployError,
        code="pod-cidr-missing",
    )
    try:
        yield from poll_problems(wait, find_problems, expansion.run.clock)
    except DeployError as error:
        # An API that is down says nothing about the subnet. The next check waits for it.
        if any(isinstance(each, Notice) and each.code == error.code for each in error.problems):
            raise


def _verify_kubelet_version(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """States can succeed without installing their kubelet, when no package fits the grains."""
    run = expansion.run
    expected = get_installer(run.cluster, node).read_kubelet_version(run.cluster, node.version)
    if not expected:
        return

    def find_problems() -> list[Notice]:
        actual = health.get_kubelet_version(run.cluster.kube.node(node.name) or {}) or "unknown"
        # A prefix or a build suffix does not count.
        if re.findall(r"\d+", actual)[:3] == re.findall(r"\d+", expected)[:3]:
            return []
        message = f"its kubelet is {actual}, but {format_saltenv(node.version)} has {expected}"
        return [to_notice(sanitize(message))]

    replacement = pod_verification.build_replacement_command(expansion)
    wait = Wait(
        "the node to run the kubelet of its saltenv",
        KUBELET_VERSION_TIMEOUT_S,
        error=DeployError,
        code="wrong-kubelet-version",
        hint=Hint(
            "remove any other kubelet, version lock or os grain; to list them, run as root on the"
            " host: ",
            Command("type -a kubelet; dnf versionlock list; cat /etc/salt/grains"),
            "; then deploy the node again: ",
            node.command(redeploy=True, plan=expansion.options.plan, probe=expansion.options.probe),
            Hint("; then finish the replacement: ", replacement) if replacement else "",
        ),
    )
    try:
        yield from poll_problems(wait, find_problems, run.clock)
    except DeployError:
        run.journal.redeployment_checked(node.name, has_passed=False)
        # Without this mark, which probe=False omits, the kubelet suggests an interrupted upgrade.
        yield from pod_verification.mark_pending(expansion, node.name)
        raise

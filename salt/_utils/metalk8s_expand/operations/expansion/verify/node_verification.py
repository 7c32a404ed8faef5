"""The ``verify`` step: wait until a node is healthy and matches its entry in the pillar."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial

from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.health import pod_network, verification
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.operation import RETRY_HINT, Expansion
from metalk8s_expand.operations.expansion.roles.addition import mark_verified
from metalk8s_expand.operations.expansion.verify import (
    kubelet_version,
    monitor_start,
    network_pods,
    pod_verification,
)
from metalk8s_expand.operations.expansion.verify.bgp_startup import BgpStartup
from metalk8s_expand.operations.expansion.verify.early_test import EarlyTest
from metalk8s_expand.operations.pod_test import routes
from metalk8s_expand.platform.clock import (
    Task,
    Wait,
    call_while_waiting,
    collect_problems,
    poll_problems,
)
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.hints import Text
from metalk8s_expand.platform.problems import Problem, label_with_node
from metalk8s_expand.runs.output.wait_notice import WaitNotice, describe_problems
from metalk8s_expand.runs.steps import StepName

# The kubelet waits up to five minutes before it restarts a crash-looping Pod.
VERIFY_TIMEOUT_S = 420.0
# node-problem-detector checks the Pod network every 30 seconds.
POD_NETWORK_TIMEOUT_S = 120.0
# A deployment may kill these components on all masters, unless that state is skipped.
KILLED_COMPONENTS = ("kube-controller-manager",)


def verify_node(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Wait until the node is healthy and its kubelet has renewed its Lease during this run.

    Where applicable, this first waits for the node's DaemonSet Pods and its Pod network. A node
    that is about to enter service must then pass the Pod test. Raises DeployError on failure.

    The controller manager is not checked, because the deployment may just have killed it. The run
    waits for it once, at the end, so that it does not hold up the next node.
    """
    task = _verify(expansion, node)
    if expansion.plans[node.name].has_step(StepName.DEPLOY):
        return expansion.hosts.run_while_up(node.name, StepName.VERIFY, task)
    return task


def _verify(expansion: Expansion, node: NodeSpec) -> Task[None]:
    test = EarlyTest(partial(pod_verification.run_test, expansion, node.name), expansion.run.clock)
    with closing(test):
        yield from _wait_until_healthy(expansion, node, test)


def _wait_until_healthy(expansion: Expansion, node: NodeSpec, test: EarlyTest) -> Task[None]:
    run = expansion.run
    node_plan = expansion.plans[node.name]
    notice = WaitNotice(run.progress, run.clock, node.name, StepName.VERIFY)
    if node_plan.enters_service:
        yield from cordons.hold_for_verification(expansion, node.name)
        yield from pod_verification.wait_for_subnet(expansion, node.name)
        for pause in expansion.deferred_work.check_daemon_sets(node.name):
            notice.update("waiting for the node's DaemonSet Pods")
            yield pause
    checks_pod_network = expansion.monitors_pod_network and node_plan.enters_service
    bgp = BgpStartup(expansion, node.name)
    if checks_pod_network:
        yield from _test_until_first_report(expansion, node, notice, bgp, test)

    find_problems = partial(_find_problems, expansion, node)
    wait = Wait(
        "the node to be healthy and match its declaration",
        VERIFY_TIMEOUT_S,
        hint=lambda problems: (
            node_plan.hint or verification.choose_hint(node.name, problems) or RETRY_HINT
        ),
        explain=partial(network_pods.explain, run, node.name),
        log=verification.LOG_LOCATION,
        error=DeployError,
        code="node-unhealthy",
    )
    yield from poll_problems(wait, notice.watch(find_problems), run.clock)
    if node_plan.enters_service:
        yield from kubelet_version.verify(expansion, node)
        yield from _wait_for_bgp(expansion, node, notice, bgp)
    if node_plan.role_change.added:
        mark_verified(run, node.name)
    if checks_pod_network and not _has_pod_network_report(expansion, node):
        message = (
            "cannot verify that it reaches the Pods of the other nodes, because"
            f" node-problem-detector has not reported {pod_network.ANY_CONDITION} for it"
        )
        expansion.notes.append(label_with_node("pod-network-unverified", node.name, message))
    if node_plan.enters_service:
        yield from pod_verification.verify_pods(expansion, node.name, test, notice)
        run.journal.redeployment_checked(node.name, has_passed=True)
        yield from cordons.end_hold(expansion, node.name)


def _test_until_first_report(
    expansion: Expansion, node: NodeSpec, notice: WaitNotice, bgp: BgpStartup, test: EarlyTest
) -> Task[None]:
    """Wait for the monitor of the Pod network, and advance the Pod test meanwhile."""
    has_retried_monitor = False

    def advance() -> None:
        nonlocal has_retried_monitor
        test.advance(partial(_can_test, expansion, node, bgp))
        # A monitor that started without routes would report a failure until its next check.
        if not has_retried_monitor and expansion.pod_test.routes.has_passed(node.name):
            has_retried_monitor = True
            monitor_start.retry_now(expansion.run, node.name)

    return call_while_waiting(_wait_for_pod_network(expansion, node, notice, bgp), advance)


def _find_problems(expansion: Expansion, node: NodeSpec) -> list[Problem]:
    problems = verification.find_node_problems(
        expansion.run.cluster, node, restarting_components=KILLED_COMPONENTS
    )
    return [*problems, *expansion.heartbeats.find_problems(node.name)]


def _can_test(expansion: Expansion, node: NodeSpec, bgp: BgpStartup) -> bool:
    if expansion.options.probe is False:
        return False
    return not collect_problems(partial(_find_problems, expansion, node)) and not bgp.explain_wait()


def _wait_for_bgp(
    expansion: Expansion, node: NodeSpec, notice: WaitNotice, bgp: BgpStartup
) -> Task[None]:
    """Wait for as long as Calico does."""
    if not bgp.explain_wait(refresh=True):
        return
    while reasons := bgp.explain_wait():
        notice.update(describe_problems(reasons))
        yield routes.POLL_INTERVAL_S
    if expansion.monitors_pod_network:
        # Its first report can be from before it knew any peer, and may have changed since.
        yield from _wait_for_pod_network(expansion, node, notice, bgp)


def _wait_for_pod_network(
    expansion: Expansion, node: NodeSpec, notice: WaitNotice, bgp: BgpStartup
) -> Task[None]:
    """Wait until the node reports a working Pod network. Raise DeployError if it stays broken."""

    def find_problems() -> Sequence[Problem]:
        node_obj = expansion.run.cluster.kube.node(node.name)
        termination.ensure_not_terminating(node_obj, "verify", node)
        if reasons := bgp.explain_wait():
            return reasons
        if node_obj is None or not pod_network.has_network_condition(node_obj):
            # The detector runs in a Pod, which such a node does not start.
            causes = node_obj and health.find_pressure(node_obj) + health.find_ready_problems(
                node_obj
            )
            return [*(causes or ()), pod_network.describe_missing_report(node.name)]
        return pod_network.find_problems(node_obj)

    def explain(problems: Sequence[Problem]) -> Sequence[Problem]:
        with suppress(UnreachableError):
            if missing := expansion.pod_test.routes.read_status(node.name).missing:
                problems = [*problems, routes.describe_missing(node.name, missing)]
        return network_pods.explain(expansion.run, node.name, problems)

    def choose_hint(problems: Sequence[Problem]) -> Text:
        if any(problem.code == routes.MISSING_CODE for problem in problems):
            return expansion.pod_test.routes.build_hint(node.name)
        return "repair its network Pod or workload plane, and run the same command again"

    wait = Wait(
        "the node to reach the Pods of the other nodes",
        POD_NETWORK_TIMEOUT_S,
        hint=choose_hint,
        explain=explain,
        log=verification.LOG_LOCATION,
        error=DeployError,
        code="pod-network-unavailable",
        has_progressed=lambda: bool(bgp.explain_wait()),
    )
    try:
        yield from poll_problems(wait, notice.watch(find_problems), expansion.run.clock)
    except DeployError:
        # If the node has not reported at all, continue: the other checks may reveal why.
        if _has_pod_network_report(expansion, node):
            raise


def _has_pod_network_report(expansion: Expansion, node: NodeSpec) -> bool:
    return pod_network.has_network_condition(expansion.run.cluster.kube.node(node.name) or {})

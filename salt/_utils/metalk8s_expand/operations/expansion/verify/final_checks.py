"""Check the cluster as a whole at the end of an expansion."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.heartbeats import RENEWAL_TIMEOUT_S, find_unresponsive_kubelets
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.operations.expansion.verify.recovery import POLL_INTERVAL_S, read_snapshot_for
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.errors import ConflictError, DeadlineError, DeployError, ExpandError
from metalk8s_expand.platform.hints import Hint
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.steps import StepName

ROLLOUT_TIMEOUT_S = 120.0


def run_final_checks(
    expansion: Expansion, plan: Plan, names: Sequence[str] | None
) -> list[Problem]:
    """Wait for CoreDNS at the end of a run, and return cluster-wide problems.

    The nodes that still need the Pod test are tested next, and failures are recorded
    as errors of those nodes. Nothing is checked if the run was already stopped. A stop request
    during the checks raises StoppedError.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    with run.keep_alive(interruptible=True):
        if expansion.deferred_work.has_restarted_dns:
            _wait_for_dns_rollout(run)
        is_due = verification.COREDNS in run.journal.record.pending_checks
        problems = _wait_for_addons(run) if is_due else []
        if expansion.deferred_work.has_restarted_dns:
            with expansion.attempt("the check of CoreDNS's nodes"):
                expansion.notes += coredns.find_shared_node(run.cluster.kube)
        pod_verification.verify_remaining_nodes(expansion, plan, names)
        expansion.pod_test.clean_up(run.stoppable_clock)
    return problems


def fail_lost_nodes(expansion: Expansion, plan: Plan) -> None:
    """Record an error for each selected node that has died or was deleted since it was verified."""
    run = expansion.run
    nodes = [
        expansion.settings.nodes[name] for name in plan.names if not expansion.is_unsuccessful(name)
    ]
    if not plan.nodes or not nodes:
        return
    errors: dict[str, ExpandError] = {}

    def find_problems() -> list[Problem]:
        snapshot = read_snapshot_for(run, nodes)
        view = verification.ClusterView(run.cluster, snapshot, verification.END_OF_RUN)
        verdicts = view.judge(nodes)
        errors.clear()
        for node in nodes:
            name = node.name
            if error := _explain_loss(
                node, snapshot.nodes.get(name), verdicts[name], silent.get(name)
            ):
                errors[name] = error
        # A restarted API server or an election can make a node look unhealthy for a moment.
        return [
            error.as_problem
            for name, error in errors.items()
            if isinstance(error, DeployError) and name not in silent
        ]

    with run.keep_alive():
        # The API reports a dead host as Ready for a while.
        silent = find_unresponsive_kubelets(
            run.cluster.kube, [node.name for node in nodes], run.clock
        )
        # A node that has recovered by itself may have done so without its minion.
        recovered = [each.name for each in plan.nodes if each.only_waits]
        recovered = [name for name in recovered if not expansion.is_unsuccessful(name)]
        for name, reason in find_unreachable_minions(run.cluster.minions(), recovered).items():
            problem = Problem("minion-unresponsive", "its minion does not respond", name)
            if reason is Silence.BLACKOUT:
                problem = Problem(BLACKOUT_CODE, reason.value, name)
            silent.setdefault(name, problem)
        wait = Wait("the nodes to be healthy", RENEWAL_TIMEOUT_S, POLL_INTERVAL_S)
        try:
            wait_until(wait, find_problems, run.clock)
        except DeadlineError:
            if not errors:
                raise
    for name, error in errors.items():
        expansion.errors[name] = error
        run.journal.node_finished(name, error.message)


def _explain_loss(
    node: NodeSpec,
    node_obj: NodeObject | None,
    problems: Sequence[Problem],
    silence: Problem | None,
) -> ExpandError | None:
    if node_obj is None:
        return ConflictError(
            "cannot add the node: its Node was deleted during the run",
            code="node-deleted",
            hint=Hint("to add it again: ", node.command()),
        )
    if termination.is_terminating(node_obj):
        return termination.build_error(node_obj, "add", node)
    if silence:
        # It says more than the Ready condition.
        problems = [silence, *(each for each in problems if each.code != "node-not-ready")]
    if not problems:
        return None
    hint = Hint("check that its host is running, and then: ", node.command())
    if problems[0].code == BLACKOUT_CODE:
        hint = advise_on_blackout([node.name])
    return DeployError(
        "the node was healthy, but no longer is at the end of the run",
        code="node-unhealthy",
        problems=problems,
        hint=hint,
        log=verification.LOG_LOCATION,
    )


def _wait_for_dns_rollout(run: RunContext) -> None:
    """Wait until the restart of CoreDNS has replaced its Pods.

    Until then, the old Pods make CoreDNS look available, although they are about to stop.
    """
    wait = Wait("the restart of CoreDNS", ROLLOUT_TIMEOUT_S)
    kube = run.cluster.kube
    # A rollout can stall while DNS works, for example with more replicas than a hard anti-affinity
    # allows. The availability check that follows decides whether that is a problem.
    with suppress(DeadlineError):
        _wait_with_notice(run, wait, lambda: coredns.find_rollout_problems(kube))


def _wait_for_addons(run: RunContext) -> list[Problem]:
    """Wait for CoreDNS to have its replicas. Return the problems that remain after the timeout."""
    cluster = run.cluster
    wait = Wait("CoreDNS to be available", VERIFY_TIMEOUT_S)
    try:
        _wait_with_notice(run, wait, lambda: verification.find_addon_problems(cluster))
    except DeadlineError as error:
        return [problem for problem in error.problems if isinstance(problem, Problem)]
    run.journal.update_checks(passed=[verification.COREDNS])
    return []


def _wait_with_notice(
    run: RunContext, wait: Wait, find_problems: Callable[[], list[Problem]]
) -> None:
    notice = WaitNotice(run.progress, run.clock, "", StepName.VERIFY)
    wait_until(wait, notice.watch(find_problems), run.stoppable_clock)

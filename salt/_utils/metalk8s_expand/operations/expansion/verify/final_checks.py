"""End an expansion: wait for unhealthy nodes and restarted Pods, and check the whole cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from metalk8s_expand.cluster import coredns
from metalk8s_expand.cluster.health import verification
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.heartbeats import (
    RENEWAL_TIMEOUT_S,
    find_stale,
    find_unresponsive_kubelets,
)
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot, read_snapshot
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import advise_on_missing_member
from metalk8s_expand.operations.expansion.verify import pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.platform import errors
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Hint, Notice, Text, to_notice
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.runs.steps import StepName

# For the checks that list all Nodes.
POLL_INTERVAL_S = 2.0
ROLLOUT_TIMEOUT_S = 120.0


class _Verdict(NamedTuple):
    problems: Sequence[Notice]
    hint: Text | None
    may_recover: bool


def find_unready_pods(run: RunContext, plan: Plan) -> set[str]:
    """Return the control-plane Pods that are not Ready, unless an earlier run took them down."""
    pending = _list_pending_pods(run)
    if not plan.deploying and not pending:
        return set()
    return set(verification.find_unready_control_plane_pods(run.cluster.kube)) - pending


def wait_for_recovery(
    expansion: Expansion, plan: Plan, already_unready: Collection[str]
) -> list[Notice]:
    """Wait for the plan's unhealthy nodes, and for the Pods that its deployments have restarted.

    A deployment may kill the controller manager on every master, unless the run skips that state.
    Nodes that do not recover are recorded as failed. The Pods' remaining problems are returned.
    """
    run = expansion.run
    waiting = [each for each in plan.waiting if not expansion.skip_if_stopped(each.name)]
    checks_pods = bool(plan.deploying or _list_pending_pods(run))
    if run.stop_requested() or not (waiting or checks_pods):
        return []
    started_at, start_time = run.clock.now(), run.clock.monotonic()
    # A host that has been off for longer than the timeout is unlikely to start during it.
    names = [each.name for each in waiting]
    offline = find_stale(expansion.heartbeats.baseline, names, VERIFY_TIMEOUT_S, started_at)
    # A poll that fails leaves these as they were last seen.
    unknown = to_notice("its state is unknown: the API requests did not all succeed")
    verdicts = {each.name: _Verdict([unknown], each.diagnosis.hint, True) for each in waiting}
    pod_problems = [to_notice("cannot check the control-plane Pods: the API requests failed")]

    def find_problems() -> list[Notice]:
        verdicts.update(_judge_recovery(expansion, waiting, offline) if waiting else {})
        pod_problems[:] = _check_pods(expansion, already_unready) if checks_pods else []
        awaited = [each for each in verdicts.values() if each.may_recover]
        remaining = [problem for each in awaited for problem in each.problems] + pod_problems
        return [] if run.stop_requested() else remaining

    with run.keep_alive():
        wait = Wait("the cluster to recover", VERIFY_TIMEOUT_S, POLL_INTERVAL_S)
        _wait(run, wait, find_problems, run.clock)
    elapsed = run.clock.monotonic() - start_time
    for name, (problems, hint, _) in verdicts.items():
        expansion.record(name, StepResult(StepName.VERIFY, started_at, elapsed, not problems))
        if problems and not expansion.skip_if_stopped(name):
            message = f"the node is deployed, but still not healthy after {elapsed:.0f} s"
            expansion.errors[name] = _build_unhealthy(message, problems, hint)
    return pod_problems if checks_pods else []


def _judge_recovery(
    expansion: Expansion, waiting: Sequence[NodePlan], offline: Collection[str]
) -> dict[str, _Verdict]:
    cluster, nodes = expansion.run.cluster, [each.node for each in waiting]
    snapshot = _read_snapshot(expansion.run, nodes)
    errors.raise_if_error(snapshot.etcd_error)
    silent = expansion.heartbeats.find_silent([n.name for n in nodes if n.name in snapshot.nodes])
    found = verification.ClusterView(cluster, snapshot, verification.PLANNING, silent).judge(nodes)
    sick = [node for node in nodes if found[node.name]]
    broken = verification.find_broken_members(cluster, snapshot, sick, expansion.settings.nodes)

    def judge(node: NodeSpec, hint: Text | None) -> _Verdict:
        name, node_obj = node.name, snapshot.nodes.get(node.name)
        # These two explanations include the commands to run.
        if node_obj and termination.is_terminating(node_obj):
            return _Verdict([termination.explain(node_obj, node)], None, may_recover=False)
        if name in broken:
            return _Verdict([broken[name]], None, may_recover=False)
        if name in offline:
            return _Verdict(found[name], hint, may_recover=False)
        repair = advise_on_missing_member(node, snapshot.members) if node_obj else None
        return _Verdict(found[name], repair or hint, may_recover=not repair)

    return {each.name: judge(each.node, each.diagnosis.hint) for each in waiting}


def _check_pods(expansion: Expansion, ignored: Collection[str]) -> list[Notice]:
    run = expansion.run
    unfinished = run.journal.record.collect(lambda node: node.unfinished)
    # Failed nodes already have an error, and their Pods may never have been created.
    kube, failed = run.cluster.kube, expansion.errors
    problems = verification.find_unready_control_plane_pods(kube, failed, unfinished)
    unready = [pod for pod in problems if pod not in ignored]
    run.journal.update_checks(due=unready, passed=_list_pending_pods(run))
    return [problem for pod in unready for problem in problems[pod]]


def _list_pending_pods(run: RunContext) -> set[str]:
    return set(run.journal.record.pending_checks) - {verification.COREDNS}


def run_final_checks(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> list[Notice]:
    """Wait for CoreDNS and return its problems, after the Pod tests that remain.

    A stop request during the checks raises StoppedError.
    """
    run, problems = expansion.run, []
    cluster, clock = run.cluster, run.stoppable_clock
    if run.stop_requested():
        return []
    with run.keep_alive(interruptible=True):
        if expansion.deferred_work.has_moved_dns:
            # The old Pods make CoreDNS look available, although they are about to stop. A timeout
            # is no failure: with a hard anti-affinity, a rollout can stall while DNS works.
            wait = Wait("the restart of CoreDNS", ROLLOUT_TIMEOUT_S)
            _wait(run, wait, lambda: coredns.find_rollout_problems(cluster.kube), clock)
        if verification.COREDNS in run.journal.record.pending_checks:
            wait = Wait("CoreDNS to be available", VERIFY_TIMEOUT_S)
            problems = _wait(run, wait, lambda: verification.find_addon_problems(cluster), clock)
            if not problems:
                run.journal.update_checks(passed=[verification.COREDNS])
        pod_verification.verify_remaining_nodes(expansion, plan, names)
        expansion.pod_test.clean_up(clock)
    return problems


def fail_lost_nodes(expansion: Expansion, plan: Plan) -> None:
    """Record an error for each selected node that has died or was deleted since it was verified."""
    run = expansion.run
    names = [name for name in plan.names if not expansion.is_unsuccessful(name)]
    if not plan.nodes or not names:
        return
    nodes = [expansion.settings.nodes[name] for name in names]
    lost: dict[str, errors.ExpandError] = {}

    def find_problems() -> list[Notice]:
        snapshot = _read_snapshot(run, nodes)
        view = verification.ClusterView(run.cluster, snapshot, verification.END_OF_RUN)
        found = view.judge(nodes)
        lost.clear()
        for node in nodes:
            problems = found[node.name]
            if silence := silent.get(node.name):
                # It says more than the Ready condition.
                problems = [silence, *(each for each in problems if each.code != "node-not-ready")]
            if error := _explain_loss(expansion, node, snapshot.nodes.get(node.name), problems):
                lost[node.name] = error
        # A restarted API server or an election can make a node look unhealthy for a moment.
        unhealthy = [name for name in lost if isinstance(lost[name], errors.DeployError)]
        return [lost[name].as_notice for name in unhealthy if name not in silent]

    with run.keep_alive():
        recovered = [each.name for each in plan.waiting if not expansion.is_unsuccessful(each.name)]
        silent = _find_silent(run, names, recovered)
        wait = Wait("the nodes to be healthy", RENEWAL_TIMEOUT_S, POLL_INTERVAL_S)
        try:
            wait_until(wait, find_problems, run.clock)
        except errors.DeadlineError:
            if not lost:
                raise
    for name, error in lost.items():
        expansion.errors[name] = error
        run.journal.node_finished(name, error.message)


def _find_silent(run: RunContext, names: list[str], recovered: list[str]) -> dict[str, Notice]:
    # The API reports a dead host as Ready for a while.
    silent = find_unresponsive_kubelets(run.cluster.kube, names, run.clock)
    # A node that has recovered by itself may have done so without its minion.
    for name, reason in find_unreachable_minions(run.cluster.minions(), recovered).items():
        problem = Notice("minion-unresponsive", "its minion does not respond", name)
        if reason is Silence.BLACKOUT:
            problem = Notice(BLACKOUT_CODE, reason.value, name)
        silent.setdefault(name, problem)
    return silent


def _explain_loss(
    expansion: Expansion, node: NodeSpec, node_obj: NodeObject | None, problems: Sequence[Notice]
) -> errors.ExpandError | None:
    if node_obj is None:
        message = "cannot add the node: its Node was deleted during the run"
        hint = Hint("to add it again: ", node.command(plan=expansion.options.plan))
        return errors.ConflictError(message, code="node-deleted", hint=hint)
    if termination.is_terminating(node_obj):
        return termination.build_error(node_obj, "add", node)
    if not problems:
        return None
    command = node.command(plan=expansion.options.plan)
    hint = Hint("check that its host is running, and then: ", command)
    if problems[0].code == BLACKOUT_CODE:
        hint = advise_on_blackout([node.name])
    return _build_unhealthy("the node is no longer healthy at the end of the run", problems, hint)


def _build_unhealthy(
    message: str, problems: Sequence[Notice], hint: Text | None
) -> errors.DeployError:
    log = verification.LOG_LOCATION
    return errors.DeployError(message, code="node-unhealthy", problems=problems, hint=hint, log=log)


def _read_snapshot(run: RunContext, nodes: Sequence[NodeSpec]) -> ClusterSnapshot:
    """Query etcd only if one of these nodes has a member."""
    return read_snapshot(run.cluster, None if any(node.is_etcd for node in nodes) else ())


def _wait(
    run: RunContext, wait: Wait, find_problems: Callable[[], list[Notice]], clock: Clock
) -> list[Notice]:
    """Return the problems that remain at the deadline."""
    notice = WaitNotice(run.progress, run.clock, "", StepName.VERIFY)
    try:
        wait_until(wait, notice.watch(find_problems), clock)
    except errors.DeadlineError as error:
        return [problem for problem in error.problems if isinstance(problem, Notice)]
    return []

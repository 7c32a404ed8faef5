"""End an expansion: wait for unhealthy nodes and restarted Pods, and check the whole cluster."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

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
from metalk8s_expand.operations.expansion.scheduling import skip_if_stopped
from metalk8s_expand.operations.expansion.verify import network_pods, pod_verification
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    ExpandError,
    raise_if_error,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Hint, Notice, join_hints, to_notice
from metalk8s_expand.platform.salt.blackout import BLACKOUT_CODE, advise_on_blackout
from metalk8s_expand.platform.salt.minions import Silence, find_unreachable_minions
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.progress import WaitNotice
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.runs.steps import StepName

POLL_INTERVAL_S = 2.0

ROLLOUT_TIMEOUT_S = 120.0


def read_snapshot_for(run: RunContext, nodes: Sequence[NodeSpec]) -> ClusterSnapshot:
    """Query etcd only if one of these nodes has a member."""
    return read_snapshot(run.cluster, None if any(node.is_etcd for node in nodes) else ())


def find_unready_pods(run: RunContext, plan: Plan) -> set[str]:
    """Return the control-plane Pods that are not Ready, unless an earlier run took them down."""
    pending = _list_pending_pods(run)
    if not plan.deploying and not pending:
        return set()
    return set(verification.find_unready_control_plane_pods(run.cluster.kube)) - pending


def _list_pending_pods(run: RunContext) -> set[str]:
    return set(run.journal.record.pending_checks) - {verification.COREDNS}


def wait_for_recovery(
    expansion: Expansion, plan: Plan, already_unready: Collection[str]
) -> list[Notice]:
    """Wait for the plan's unhealthy nodes, and for the Pods that its deployments have restarted.

    A deployment may kill the controller manager on every master, unless the run skips that state.
    The Pods in ``already_unready`` were down before the run, and are not waited for.

    Nodes that do not recover are recorded as failed. The Pods' remaining problems are returned.
    """
    run = expansion.run
    waiting = [
        node_plan for node_plan in plan.waiting if not skip_if_stopped(expansion, node_plan.name)
    ]
    checks_pods = bool(plan.deploying or _list_pending_pods(run))
    if run.stop_requested() or not (waiting or checks_pods):
        return []

    started_at = run.clock.now()
    start_time = run.clock.monotonic()
    nodes = [node_plan.node for node_plan in waiting]
    monitor = _RecoveryMonitor(expansion, nodes, checks_pods, already_unready)
    wait = Wait("the cluster to recover", VERIFY_TIMEOUT_S, POLL_INTERVAL_S)
    with run.keep_alive(), suppress(DeadlineError):
        notice = WaitNotice(run.progress, run.clock, "", StepName.VERIFY)
        wait_until(wait, notice.watch(monitor.poll), run.clock)
    elapsed = run.clock.monotonic() - start_time

    for node_plan in waiting:
        name = node_plan.name
        has_recovered = not monitor.node_problems[name]
        expansion.record(name, StepResult(StepName.VERIFY, started_at, elapsed, has_recovered))
        if not has_recovered and not skip_if_stopped(expansion, name):
            expansion.errors[name] = monitor.build_error(node_plan, elapsed)
    return monitor.pod_problems


class _RecoveryMonitor:
    """Polls nodes and Pods, and keeps the last known problems in case a later poll fails."""

    def __init__(
        self,
        expansion: Expansion,
        nodes: Sequence[NodeSpec],
        checks_pods: bool,
        ignored_pods: Collection[str],
    ) -> None:
        self._expansion = expansion
        self._nodes = nodes
        self._checks_pods = checks_pods
        self._ignored_pods = ignored_pods
        self._has_announced_wait = False
        names = [node.name for node in nodes]
        # A host that has been off for longer than the timeout is unlikely to start during it.
        self._long_offline = find_stale(
            expansion.heartbeats.baseline, names, VERIFY_TIMEOUT_S, expansion.run.clock.now()
        )
        # Why waiting cannot help, by node name.
        self._unrecoverable: dict[str, Notice] = {}
        # The repair for each node that etcd has no member for.
        self._member_hints: dict[str, Hint] = {}
        self.node_problems = {
            name: [to_notice("its state is unknown: the API requests did not all succeed")]
            for name in names
        }
        self.pod_problems: list[Notice] = []
        if checks_pods:
            self.pod_problems.append(
                to_notice("cannot check the control-plane Pods: the API requests failed")
            )

    def poll(self) -> list[Notice]:
        """Check the nodes and Pods once, and return the problems that may still go away.

        Nodes that have been offline for long or cannot recover by themselves are left out. The list
        is empty once a stop has been requested, which ends the wait.
        """
        run = self._expansion.run
        if self._nodes:
            self._check_nodes()
        if self._checks_pods:
            self._check_pods()

        remaining = []
        for name, problems in self.node_problems.items():
            if self.may_recover(name):
                remaining += problems
        remaining += self.pod_problems
        if remaining and not self._has_announced_wait:
            self._has_announced_wait = True
            message = Hint("waiting until this recovers: ", join_hints(remaining))
            run.progress("", StepName.VERIFY, message)
        return [] if run.stop_requested() else remaining

    def may_recover(self, name: str) -> bool:
        hopeless = (self._long_offline, self._unrecoverable, self._member_hints)
        return not any(name in names for names in hopeless)

    def build_error(self, node_plan: NodePlan, elapsed: float) -> DeployError:
        """Return the error for a node that has not recovered."""
        problems = self.node_problems[node_plan.name]
        hint = node_plan.hint
        if node_plan.name not in self._long_offline:
            hint = self._member_hints.get(node_plan.name, hint)
        if node_plan.name in self._unrecoverable:
            # This explanation already includes the commands to run.
            problems = [self._unrecoverable[node_plan.name]]
            hint = None
        if self.may_recover(node_plan.name):
            run = self._expansion.run
            run.clock.tick()
            problems = list(network_pods.explain(run, node_plan.name, problems))
        return DeployError(
            f"the node is deployed, but still not healthy after {elapsed:.0f} s",
            code="node-unhealthy",
            problems=problems,
            hint=hint,
            log=verification.LOG_LOCATION,
        )

    def _check_nodes(self) -> None:
        expansion = self._expansion
        cluster = expansion.run.cluster
        snapshot = read_snapshot_for(expansion.run, self._nodes)
        raise_if_error(snapshot.etcd_error)
        registered = [node for node in self._nodes if node.name in snapshot.nodes]
        silent = expansion.heartbeats.find_silent([node.name for node in registered])
        view = verification.ClusterView(cluster, snapshot, verification.PLANNING, silent)
        problems = view.judge(self._nodes)

        unhealthy = [node for node in self._nodes if problems[node.name]]
        self._unrecoverable.update(
            verification.find_broken_members(cluster, snapshot, unhealthy, expansion.settings.nodes)
        )
        for node in registered:
            node_obj = snapshot.nodes[node.name]
            if termination.is_terminating(node_obj):
                self._unrecoverable[node.name] = termination.explain(node_obj, node)
            elif hint := advise_on_missing_member(node, snapshot.members):
                self._member_hints[node.name] = hint
        self.node_problems.update(problems)

    def _check_pods(self) -> None:
        run = self._expansion.run
        unfinished = run.journal.record.collect(lambda node: node.unfinished)
        # Skip failed nodes. They already have an error, and their Pods may never have been created.
        problems_by_pod = verification.find_unready_control_plane_pods(
            run.cluster.kube, self._expansion.errors, unfinished
        )
        unready = [pod for pod in problems_by_pod if pod not in self._ignored_pods]
        self.pod_problems = [problem for pod in unready for problem in problems_by_pod[pod]]
        run.journal.update_checks(due=set(unready), passed=_list_pending_pods(run))


def run_final_checks(expansion: Expansion, plan: Plan, names: Sequence[str] | None) -> list[Notice]:
    """Wait for CoreDNS at the end of a run, and return cluster-wide problems.

    The nodes that still need the Pod test are tested next, and failures are recorded
    as errors of those nodes. Nothing is checked if the run was already stopped. A stop request
    during the checks raises StoppedError.
    """
    run = expansion.run
    if run.stop_requested():
        return []
    with run.keep_alive(interruptible=True):
        if expansion.deferred_work.has_moved_dns:
            _wait_for_dns_rollout(run)
        is_due = verification.COREDNS in run.journal.record.pending_checks
        problems = _wait_for_addons(run) if is_due else []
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

    def find_problems() -> list[Notice]:
        snapshot = read_snapshot_for(run, nodes)
        view = verification.ClusterView(run.cluster, snapshot, verification.END_OF_RUN)
        verdicts = view.judge(nodes)
        errors.clear()
        for node in nodes:
            name = node.name
            if error := _explain_loss(
                expansion.options.plan,
                node,
                snapshot.nodes.get(name),
                verdicts[name],
                silent.get(name),
            ):
                errors[name] = error
        # A restarted API server or an election can make a node look unhealthy for a moment.
        return [
            error.as_notice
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
            problem = Notice("minion-unresponsive", "its minion does not respond", name)
            if reason is Silence.BLACKOUT:
                problem = Notice(BLACKOUT_CODE, reason.value, name)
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
    digest: str | None,
    node: NodeSpec,
    node_obj: NodeObject | None,
    problems: Sequence[Notice],
    silence: Notice | None,
) -> ExpandError | None:
    if node_obj is None:
        return ConflictError(
            "cannot add the node: its Node was deleted during the run",
            code="node-deleted",
            hint=Hint("to add it again: ", node.command(plan=digest)),
        )
    if termination.is_terminating(node_obj):
        return termination.build_error(node_obj, "add", node)
    if silence:
        # It says more than the Ready condition.
        problems = [silence, *(each for each in problems if each.code != "node-not-ready")]
    if not problems:
        return None
    hint = Hint("check that its host is running, and then: ", node.command(plan=digest))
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
    """Wait until the restart or the eviction has replaced the Pods of CoreDNS.

    Until then, the old Pods make CoreDNS look available, although they are about to stop.
    """
    wait = Wait("the restart of CoreDNS", ROLLOUT_TIMEOUT_S)
    kube = run.cluster.kube
    # A rollout can stall while DNS works, for example with more replicas than a hard anti-affinity
    # allows. The availability check that follows decides whether that is a problem.
    with suppress(DeadlineError):
        _wait_with_notice(run, wait, lambda: coredns.find_rollout_problems(kube))


def _wait_for_addons(run: RunContext) -> list[Notice]:
    """Wait for CoreDNS to have its replicas. Return the problems that remain after the timeout."""
    cluster = run.cluster
    wait = Wait("CoreDNS to be available", VERIFY_TIMEOUT_S)
    try:
        _wait_with_notice(run, wait, lambda: verification.find_addon_problems(cluster))
    except DeadlineError as error:
        return [problem for problem in error.problems if isinstance(problem, Notice)]
    run.journal.update_checks(passed=[verification.COREDNS])
    return []


def _wait_with_notice(
    run: RunContext, wait: Wait, find_problems: Callable[[], list[Notice]]
) -> None:
    notice = WaitNotice(run.progress, run.clock, "", StepName.VERIFY)
    wait_until(wait, notice.watch(find_problems), run.stoppable_clock)

"""Wait for unhealthy nodes and restarted Pods to recover."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.health import find_stale
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.cluster.snapshot import ClusterSnapshot, read_snapshot
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.planning.repair_rules import advise_on_missing_member
from metalk8s_expand.operations.expansion.scheduling.scheduler import skip_if_stopped
from metalk8s_expand.operations.expansion.verify import network_pods
from metalk8s_expand.operations.expansion.verify.node_verification import VERIFY_TIMEOUT_S
from metalk8s_expand.platform.clock import Wait, wait_until
from metalk8s_expand.platform.errors import DeadlineError, DeployError, raise_if_error
from metalk8s_expand.platform.hints import Hint, join_hints
from metalk8s_expand.platform.problems import Problem, to_problem
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.output.wait_notice import WaitNotice
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.runs.steps import StepName

POLL_INTERVAL_S = 2.0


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
) -> list[Problem]:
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
        self._unrecoverable: dict[str, Problem] = {}
        # The repair for each node that etcd has no member for.
        self._member_hints: dict[str, Hint] = {}
        self.node_problems = {
            name: [to_problem("its state is unknown: the API requests did not all succeed")]
            for name in names
        }
        self.pod_problems: list[Problem] = []
        if checks_pods:
            self.pod_problems.append(
                to_problem("cannot check the control-plane Pods: the API requests failed")
            )

    def poll(self) -> list[Problem]:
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
        # Skip failed nodes. They already have an error, and their Pods may never have been created.
        problems_by_pod = verification.find_unready_control_plane_pods(
            run.cluster.kube, self._expansion.errors, run.journal.record.unfinished
        )
        unready = [pod for pod in problems_by_pod if pod not in self._ignored_pods]
        self.pod_problems = [problem for pod in unready for problem in problems_by_pod[pod]]
        run.journal.update_checks(due=set(unready), passed=_list_pending_pods(run))

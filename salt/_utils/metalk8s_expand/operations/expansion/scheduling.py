"""Decide when each node of an expansion may start its steps.

A node is skipped if the run was stopped, if it belongs to the control plane and another such node
has failed to join, if the first workers have all failed alike (``FailureStreak``), if its drain
counts on a node that has not succeeded, or if the Pod network is not confirmed (``deploy_nodes``).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import chain

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import EtcdJoin
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.rollback import clean_up_failed, roll_back
from metalk8s_expand.operations.expansion.steps import PREPARE_STEP, list_steps_in_turn
from metalk8s_expand.operations.expansion.verify.node_verification import POD_NETWORK_TIMEOUT_S
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.clock import NEXT_TURN, Pending, Task, Wait, retry_until
from metalk8s_expand.platform.console.formatting import format_first_names
from metalk8s_expand.platform.errors import (
    INTERNAL_HINT,
    DeadlineError,
    DeployError,
    ExpandError,
    StoppedError,
)
from metalk8s_expand.platform.messages import Hint, to_notice
from metalk8s_expand.platform.salt.orchestration_result import truncate_failures
from metalk8s_expand.platform.sanitize import sanitize
from metalk8s_expand.runs.context import describe_failure
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.output.progress import MAX_PROBLEM_LENGTH
from metalk8s_expand.runs.reports.report import PhaseName
from metalk8s_expand.runs.scheduler import Scheduler
from metalk8s_expand.runs.steps import Step, StepName

log = logging.getLogger(__name__)


# Two identical failures could still be two hosts that happen to have the same fault.
MAX_FAILURES = 3
# Matches what varies between identical failures: addresses, job IDs, durations and random suffixes.
_WORD_WITH_DIGIT = re.compile(r"\w*\d\w*")

PROGRESS_LABEL = "canary"
# This is longer than usual because each poll lists all Nodes.
POLL_INTERVAL_S = 3.0


# Stop deploying workers if the first few deployments all fail for the same reason.
#
# The cause is then usually in the cluster or the pillar, so continuing would only leave more hosts
# half installed.


class FailureStreak:
    """Detects that the first worker deployments of a run all fail for the same reason.

    After ``MAX_FAILURES`` such failures, the remaining workers are skipped. The detection is turned
    off for good once a deployment succeeds or fails for a different reason. Preparations have a
    streak of their own.
    """

    def __init__(self, step: StepName = StepName.DEPLOY) -> None:
        self.step = step
        self.noun = "preparations" if step == StepName.PREPARE else "deployments"
        self._running: set[str] = set()
        self._failed: list[str] = []
        self._cause: str | None = None
        self._is_disabled = False

    @property
    def should_skip_remaining(self) -> bool:
        """Whether the remaining workers must be skipped after too many identical failures."""
        return len(self._failed) >= MAX_FAILURES and not self._running and not self._is_disabled

    def wait_for_turn(self, name: str) -> Task[str | None]:
        """Yield until the node's deployment may start, then mark it as running and return None.

        If too many deployments have failed identically, return the reason for skipping the node
        instead.

        While all results so far are identical failures, a node waits until no other deployment is
        running. Failures can be much faster than successes, so a running deployment may still
        succeed and show that the fault is not a general one.
        """
        while self._failed and self._running and not self._is_disabled:
            yield NEXT_TURN
        if self.should_skip_remaining:
            return (
                f"the first {len(self._failed)} {self.noun} ({format_first_names(self._failed)})"
                " all failed for the same reason; fix it, or leave those nodes out, and run the"
                " command again"
            )
        self._running.add(name)
        return None

    def record(self, node: NodeSpec, error: ExpandError | None) -> None:
        """Record the end of a deployment that ``wait_for_turn`` allowed. No error means success."""
        self._running.discard(node.name)
        if error is None or isinstance(error, (StoppedError, LockLostError)):
            self._is_disabled = True
            return
        cause = _normalize_cause(node, error)
        if self._cause not in (None, cause):
            self._is_disabled = True
            return
        self._cause = cause
        self._failed.append(node.name)


def _normalize_cause(node: NodeSpec, error: ExpandError) -> str:
    """Return the error and its first problem as text, without anything specific to the node.

    An error code would be too coarse, because every failed Salt state has the same one.
    """
    first_problem = str(error.problems[0]) if error.problems else ""
    cause = f"{type(error).__name__} {error.message} {first_problem}"
    without_name = re.sub(rf"(?<!\w){re.escape(node.name)}(?!\w)", "", cause)
    return _WORD_WITH_DIGIT.sub("", without_name)


# Keep the unfinished nodes fewer than the working ones, if the monitor counts them as peers.
#
# Such a monitor of the Pod network also probes the nodes that are still being deployed, which
# nobody can reach yet. If they are as many as the working nodes, the working nodes are tainted and
# their Pods are evicted.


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


def schedule(expansion: Expansion, plan: Plan) -> None:
    """Run the steps of all nodes in the plan, and record their results in ``expansion``."""
    with open_scheduler(expansion, plan) as scheduler:
        scheduler.run(plan, FailureStreak())


@contextmanager
def open_scheduler(expansion: Expansion, plan: Plan) -> Iterator[NodeScheduler]:
    """Yield a scheduler that can run the plan in several parts."""
    expansion.plans.update({node_plan.name: node_plan for node_plan in plan.nodes})
    run = expansion.run
    with run.journal.batch_writes(), closing(Scheduler[None](run.clock)) as tasks:
        scheduler = NodeScheduler(expansion, plan, tasks)
        yield scheduler
        scheduler.finish_preparations()


class NodeScheduler:
    """Lets control-plane nodes join one at a time, and deploys workers beside them.

    At most ``max_parallel`` host preparations and worker deployments run at once, counted together.
    """

    def __init__(self, expansion: Expansion, plan: Plan, tasks: Scheduler[None]) -> None:
        self.peers = PeerLimit(expansion, plan)
        self._expansion = expansion
        self._tasks = tasks
        # The hosts whose preparation has not started, and those whose preparation has not ended.
        self._queued_hosts = {each.name: each for each in plan.nodes if each.prepares_ahead}
        self._unprepared = set(self._queued_hosts)
        self._preparation_streak = FailureStreak(StepName.PREPARE)
        # The control-plane node whose turn it is.
        self._joining = ""
        # The control-plane node that failed to join, after which no other may try.
        self._failed_node: str | None = None
        self._has_joined = False
        self._promotions = _promote_learners(expansion)
        tasks.start(self._promotions)

    def run(self, part: Plan, streak: FailureStreak) -> None:
        """Run the steps of these nodes, and use spare capacity to prepare the hosts of later parts.

        If ``part.workers_wait`` is true, no worker starts until the first control-plane node has
        joined, because only then are two etcd voters running. ``streak`` counts identical failures,
        and stops further workers if there are too many.
        """
        serial = set(part.serial_workers)
        self._run_together(part.without(serial), streak)
        self._run_together(replace(part.only(serial), max_parallel=1), streak)

    def _run_together(self, part: Plan, streak: FailureStreak) -> None:
        if not part.nodes:
            return
        tasks = self._tasks
        workers = {worker.name: worker for worker in part.workers}
        workers_wait = part.workers_wait
        # A new voter can take the API down, and with it the pillar that a preparation needs.
        adds_voter = any(each.adjustments.etcd_join == EtcdJoin.VOTER for each in part.nodes)
        hosts_wait = adds_voter or not part.waves_may_overlap
        joins = _contain_errors(self._run_control_plane(part))
        tasks.start(joins)
        unfinished = {joins}
        while workers or unfinished:
            may_overlap = self._has_joined and part.waves_may_overlap
            must_wait = joins in unfinished and workers_wait and not may_overlap
            while len(tasks.running - {joins, self._promotions}) < part.max_parallel:
                name = self._select_next(() if must_wait else workers, must_wait and hosts_wait)
                if name is None:
                    break
                if name in self._queued_hosts:
                    task = _contain_errors(self._prepare(self._queued_hosts.pop(name), streak))
                else:
                    task = _contain_errors(self._run_worker(workers.pop(name), streak))
                    unfinished.add(task)
                tasks.start(task)
            tasks.advance()
            unfinished &= tasks.running
        _fail_nodes_without_result(self._expansion, part)

    def finish_preparations(self) -> None:
        """Wait for the preparations of hosts whose turn has not come."""
        while self._tasks.running != {self._promotions}:
            self._tasks.advance()

    def _select_next(self, workers: Iterable[str], is_exclusive: bool) -> str | None:
        """Return the host to prepare or the worker to deploy next, if any may start."""
        if is_exclusive:
            return self._joining if self._joining in self._queued_hosts else None
        host = next(iter(self._queued_hosts), None)
        # These go first, because nothing waits for a worker.
        if host and self._queued_hosts[host].node.is_control_plane:
            return host
        # The plan's order decides: a worker that keeps failing needs no preparation any more.
        waiting = (
            name for name in workers if name in self._queued_hosts or name not in self._unprepared
        )
        return next(waiting, host)

    def _prepare(self, node_plan: NodePlan, deployments: FailureStreak) -> Task[None]:
        node = node_plan.node
        will_be_skipped = (
            self._failed_node if node.is_control_plane else deployments.should_skip_remaining
        )
        try:
            if not will_be_skipped:
                yield from prepare_node(self._expansion, node, self._preparation_streak)
            if self._expansion.nodes[node.name].is_prepared:
                # It has no job while it waits for its turn.
                self._expansion.run.journal.node_stopped(node.name)
        finally:
            self._unprepared.discard(node.name)

    def _run_worker(self, node_plan: NodePlan, streak: FailureStreak) -> Task[None]:
        expansion = self._expansion
        if expansion.is_unsuccessful(node_plan.name):
            return
        task = _finish_node(expansion, node_plan.node, list_steps_in_turn(node_plan))
        if node_plan.has_step(StepName.DEPLOY):
            task = _run_unless_failing(expansion, node_plan.node, task, streak)
        yield from self.peers.run(node_plan.name, task)

    def _run_control_plane(self, part: Plan) -> Task[None]:
        """Deploy the control-plane nodes one at a time.

        Once a node has failed to join, the cluster may be unhealthy, so the remaining nodes are
        skipped. A failed preparation has not changed the cluster, so it only affects its own node.
        """
        expansion = self._expansion
        for node_plan in part.control_plane:
            name = self._joining = node_plan.name
            while name in self._unprepared:
                yield NEXT_TURN
            if expansion.is_unsuccessful(name):
                continue
            if self._failed_node:
                expansion.skipped[name] = (
                    f"{self._failed_node} failed before it; fix that node, then run the same"
                    " command again"
                )
                if expansion.nodes[name].is_created:
                    yield from roll_back(expansion, node_plan.node)
                continue
            yield from self.peers.run(name, self._join_control_plane(node_plan))

    def _join_control_plane(self, node_plan: NodePlan) -> Task[None]:
        expansion = self._expansion
        yield from _finish_node(expansion, node_plan.node, list_steps_in_turn(node_plan))
        error = expansion.errors.get(node_plan.name)
        # A deleted Node does not mean that etcd is unhealthy, and the next node checks that anyway.
        if error and not isinstance(error, StoppedError) and not termination.is_cause_of(error):
            self._failed_node = node_plan.name
        if expansion.nodes[node_plan.name].is_finished:
            self._has_joined = True


def _fail_nodes_without_result(expansion: Expansion, plan: Plan) -> None:
    """Make sure that a node whose task has crashed is not reported as successful."""
    for node_plan in plan.nodes:
        if expansion.nodes[node_plan.name].is_finished or expansion.is_unsuccessful(node_plan.name):
            continue
        error = ExpandError("its steps ended without a result", hint=INTERNAL_HINT)
        expansion.errors[node_plan.name] = error


def _contain_errors(task: Task[None]) -> Task[None]:
    """Let an unexpected error end only this task, because other nodes may have jobs running."""
    try:
        yield from task
    except Exception as error:
        log.exception("the steps of a node have failed: %s", tracebacks.record(error))


def _promote_learners(expansion: Expansion) -> Task[None]:
    """Promote each learner as soon as it has caught up. This task never ends.

    The deploy step cannot do this: after it has timed out, its Salt job keeps running and still
    waits for the promotion.
    """
    while True:
        for learner in expansion.learners.values():
            learner.promote_if_ready()
        # Each learner limits the rate of its own requests.
        yield NEXT_TURN


def prepare_node(expansion: Expansion, node: NodeSpec, streak: FailureStreak) -> Task[None]:
    """Prepare a host. The node then is prepared, has failed or was skipped."""
    task = _run_node(expansion, node, [PREPARE_STEP])
    if not node.is_control_plane:
        task = _run_unless_failing(expansion, node, task, streak)
    yield from task


def _run_unless_failing(
    expansion: Expansion, node: NodeSpec, task: Task[None], streak: FailureStreak
) -> Task[None]:
    """Run a worker's task, or skip it if the first ones all failed for the same reason."""
    if reason := (yield from streak.wait_for_turn(node.name)):
        if reason not in expansion.skipped.values():
            expansion.run.progress("", streak.step, f"starting no more {streak.noun}: {reason}")
        expansion.skipped[node.name] = reason
        return
    try:
        yield from task
    finally:
        streak.record(node, expansion.errors.get(node.name))


def skip_if_stopped(expansion: Expansion, name: str) -> bool:
    """Mark the node as skipped if a stop has been requested. Return whether it was skipped."""
    requested_by = expansion.run.stop_requested()
    if requested_by:
        expansion.skipped[name] = f"the run was stopped before it began ({requested_by})"
    return bool(requested_by)


def _skip_drain_after_failure(expansion: Expansion, name: str) -> bool:
    """Its Pods may need the node that has failed, or be the last replicas that still work."""
    if not expansion.plans[name].has_step(StepName.DRAIN):
        return False
    planned = (each for each, error in expansion.errors.items() if error.code != "node-rejected")
    if failed := next(chain(planned, expansion.skipped), None):
        expansion.skipped[name] = (
            f"its drain counts on {failed}, which has not succeeded; fix that node or leave it"
            " out, and run the command again"
        )
    return bool(failed)


def _finish_node(expansion: Expansion, node: NodeSpec, steps: Iterable[Step]) -> Task[None]:
    """Run the last steps of a node, and mark it as finished if they succeed."""
    yield from _run_node(expansion, node, steps)
    if not expansion.is_unsuccessful(node.name):
        expansion.nodes[node.name].is_finished = True
        cordon = ", but still cordoned" if expansion.nodes[node.name].stays_cordoned else ""
        expansion.announce_success(node.name, f"ready{cordon}")
        # Keeping workers until the report would make each write of the journal grow with the batch.
        if not node.is_control_plane:
            expansion.run.journal.update(node.name, is_joining=False)
        expansion.run.journal.node_finished(node.name)


def _run_node(expansion: Expansion, node: NodeSpec, steps: Iterable[Step]) -> Task[None]:
    """Run these steps of a node. If one fails, clean up that node and leave the others running."""
    name = node.name
    if skip_if_stopped(expansion, name) or _skip_drain_after_failure(expansion, name):
        return
    yield from expansion.run_steps(name, steps, expansion, node)
    if name not in expansion.errors:
        return
    try:
        yield from clean_up_failed(expansion, node)
    except Exception as error:
        note = Hint(describe_failure("the rollback", error))
        expansion.rolled_back.setdefault(name, []).append(note)


# Deploy one node (the canary) first, to test the Pod network before many more nodes join.
#
# The Pod network's monitor evicts the workloads of any node that can reach Pods on fewer than half
# of the other nodes. If many new nodes joined with a broken network, the existing nodes would be
# that minority. ``pod_network.py`` has the details.


def deploy_nodes(expansion: Expansion, plan: Plan) -> None:
    """Deploy the plan's nodes, starting with a single new node if ``plan.canary`` is set.

    That node tests the Pod network. The other new nodes are only deployed once it has joined and
    every Ready node reports a working Pod network. Their hosts are prepared meanwhile.
    """
    if plan.canary is None:
        schedule(expansion, plan)
        return
    with open_scheduler(expansion, plan) as scheduler:
        _deploy_with_canary(expansion, plan, scheduler)


def _deploy_with_canary(expansion: Expansion, plan: Plan, scheduler: NodeScheduler) -> None:
    # Nodes that have already joined go first. They do not add to the number of nodes that could
    # outnumber the existing ones, and the Pod network may depend on their repair.
    scheduler.run(plan.without(plan.new_nodes), FailureStreak())

    remaining = list(plan.new_nodes)
    streak = FailureStreak()
    has_canary_joined = False
    while remaining and not streak.should_skip_remaining:
        with expansion.phases.measure(PhaseName.CANARY):
            error = _confirm_pod_network(expansion)
        if error is not None:
            scheduler.finish_preparations()
            if remaining := _omit_unsuccessful(expansion, remaining):
                _fail_first_and_skip_rest(expansion, remaining, error)
            return
        scheduler.peers.confirm_ready_nodes()
        if has_canary_joined or expansion.run.stop_requested():
            break
        # If a canary fails before it joins, the network is still untested, so try the next node.
        name = remaining.pop(0)
        log.debug("deploying %s as the canary for %d more nodes", name, len(remaining))
        scheduler.run(plan.only([name]), streak)
        has_canary_joined = expansion.nodes[name].is_finished
        remaining = _omit_unsuccessful(expansion, remaining)
    # After a successful canary, count identical failures afresh: the other hosts may still share a
    # fault.
    scheduler.run(plan.only(remaining), FailureStreak() if has_canary_joined else streak)


def _omit_unsuccessful(expansion: Expansion, names: list[str]) -> list[str]:
    return [name for name in names if not expansion.is_unsuccessful(name)]


def _confirm_pod_network(expansion: Expansion) -> ExpandError | None:
    """Wait until every Ready node reports a working Pod network. Return an error on failure.

    The error is returned, not raised. None means that the network works, or that the operator has
    requested a stop.
    """
    run = expansion.run
    has_announced_wait = False

    def check_network() -> Pending | None:
        nonlocal has_announced_wait
        network = pod_network.observe(run.cluster.kube.nodes())
        if network is None:
            return Pending([to_notice("no Ready node reports on the Pod network any longer")])
        if not network.problems:
            return None
        problems = truncate_failures(list(network.problems.values()))
        if any(name in expansion.errors for name in network.problems):
            # Give up now: the verify step of that node has already waited for its network.
            raise DeadlineError("a new node is cut off", problems=problems, retry=False)
        if not has_announced_wait:
            has_announced_wait = True
            names = format_first_names(list(network.problems))
            cause = sanitize(problems[0], MAX_PROBLEM_LENGTH)
            message = f"waiting for {names} to reach the Pods of the other nodes: {cause}"
            run.progress("", PROGRESS_LABEL, message)
        return Pending(problems)

    wait = Wait("the Pod network", POD_NETWORK_TIMEOUT_S, POLL_INTERVAL_S)
    try:
        retry_until(wait, check_network, run.stoppable_clock)
    except StoppedError:
        # The scheduler skips the remaining nodes.
        return None
    except DeadlineError as error:
        return DeployError(
            "not added, because the Pod network between the cluster's nodes is not confirmed. If"
            " the new nodes outnumbered the others without reaching them, MetalK8s would evict the"
            " workloads of the existing nodes",
            code="pod-network-unconfirmed",
            problems=error.problems,
            hint=(
                "fix the Pod network of these nodes, and run the same command again. If only"
                " node-problem-detector is broken, set metalk8s_expand:canary to false"
            ),
        )
    except ExpandError as error:
        return error
    return None


def _fail_first_and_skip_rest(expansion: Expansion, names: list[str], error: ExpandError) -> None:
    """Record that these nodes are not added, because the Pod network is not known to work.

    The first node gets ``error``. The others are marked as skipped, with a reference to the first.
    """
    first, *others = names
    message = f"the Pod network is not confirmed; not adding {format_first_names(names)}"
    expansion.run.progress("", PROGRESS_LABEL, message)
    expansion.errors[first] = error
    for name in others:
        expansion.skipped[name] = f"the Pod network is not confirmed; see the error of {first}"

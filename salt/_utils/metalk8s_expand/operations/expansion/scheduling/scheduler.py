"""Decide when each node of an expansion may start its steps."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import chain

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments.interface.traits import EtcdJoin
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.rollback import clean_up_failed, roll_back
from metalk8s_expand.operations.expansion.scheduling.failure_streak import FailureStreak
from metalk8s_expand.operations.expansion.scheduling.peer_limit import PeerLimit
from metalk8s_expand.operations.expansion.step_table import HEALTH_STEP, PREPARE_STEP
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.clock import NEXT_TURN, Task
from metalk8s_expand.platform.errors import INTERNAL_HINT, ExpandError, StoppedError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.runs.context import describe_failure
from metalk8s_expand.runs.scheduler import Scheduler
from metalk8s_expand.runs.steps import Step, StepName

log = logging.getLogger(__name__)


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
        task = _finish_node(expansion, node_plan.node, node_plan.join_steps)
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
        yield from _finish_node(expansion, node_plan.node, [HEALTH_STEP, *node_plan.join_steps])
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
            expansion.run.journal.forget_joining([node.name])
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

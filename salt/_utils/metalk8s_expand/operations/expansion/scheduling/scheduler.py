"""Decide when each node of an expansion may start its steps."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field

from metalk8s_expand.cluster.nodes import termination
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.plan import NodePlan, Plan
from metalk8s_expand.operations.expansion.rollback import clean_up_failed, roll_back
from metalk8s_expand.operations.expansion.scheduling.failure_streak import FailureStreak
from metalk8s_expand.operations.expansion.scheduling.peer_limit import PeerLimit
from metalk8s_expand.operations.expansion.step_table import HEALTH_STEP
from metalk8s_expand.platform.clock import NEXT_TURN, Task
from metalk8s_expand.platform.errors import INTERNAL_HINT, ExpandError, StoppedError
from metalk8s_expand.platform.sanitize import escape_control_chars
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.scheduler import Scheduler
from metalk8s_expand.runs.steps import Step, StepName

log = logging.getLogger(__name__)


@dataclass
class ControlPlaneProgress:
    """The progress of a run's control-plane nodes, which join the cluster one at a time."""

    # The nodes whose preparation is over, successfully or not, or that need none.
    ready: set[str] = field(default_factory=set)
    # The node that failed to join, after which no other may try.
    failed_node: str | None = None
    # Whether any control-plane node has joined during this run.
    has_joined: bool = False


def schedule(
    expansion: Expansion,
    plan: Plan,
    progress: ControlPlaneProgress | None = None,
    streak: FailureStreak | None = None,
    peers: PeerLimit | None = None,
) -> None:
    """Run the steps of all nodes in the plan, and record their results in ``expansion``.

    Control-plane nodes join one at a time, each as soon as its host is prepared. At most
    ``max_parallel`` host preparations and worker deployments run at once, counted together. The
    preparations start first, because nothing waits for a worker. If ``plan.workers_wait`` is true,
    no worker starts until the first control-plane node has joined, because only then are two etcd
    voters running.

    To run one plan in several calls, pass the same ``progress``, ``streak`` and ``peers`` to each.
    ``streak`` counts identical failures, and stops further workers if there are too many.
    """
    expansion.plans.update({node_plan.name: node_plan for node_plan in plan.nodes})
    progress = progress or ControlPlaneProgress()
    streak = streak or FailureStreak()
    peers = peers or PeerLimit(expansion, plan)
    # Both lists are in reverse order, because tasks are popped from the end.
    held_workers = [
        peers.run(worker.name, run_worker(expansion, worker, streak))
        for worker in reversed(plan.workers)
    ]
    queued: list[Task[None]] = []
    for node_plan in reversed(plan.control_plane):
        if node_plan.has_step(StepName.PREPARE):
            queued.append(prepare_control_plane_node(expansion, node_plan, progress))
        else:
            progress.ready.add(node_plan.name)
    joins = _contain_errors(run_control_plane(expansion, plan, progress, peers))
    promotions = _promote_learners(expansion)
    workers_wait = plan.workers_wait and bool(plan.control_plane)

    run = expansion.run
    with run.journal.batch_writes(), closing(Scheduler[None](run.clock)) as scheduler:
        scheduler.start(joins)
        scheduler.start(promotions)
        while queued or held_workers or scheduler.running != {promotions}:
            may_overlap = progress.has_joined and plan.waves_may_overlap
            must_hold_workers = joins in scheduler.running and workers_wait and not may_overlap
            if held_workers and not must_hold_workers:
                queued = held_workers + queued
                held_workers = []
            while queued and len(scheduler.running - {joins, promotions}) < plan.max_parallel:
                scheduler.start(_contain_errors(queued.pop()))
            scheduler.advance()
    _fail_nodes_without_result(expansion, plan)


def _fail_nodes_without_result(expansion: Expansion, plan: Plan) -> None:
    """Make sure that a node whose task has crashed is not reported as successful."""
    with_result = expansion.finished | expansion.errors.keys() | expansion.skipped.keys()
    for node_plan in plan.without(with_result).nodes:
        error = ExpandError("its steps ended without a result", hint=INTERNAL_HINT)
        expansion.errors[node_plan.name] = build_node_error(node_plan.name, error)


def _contain_errors(task: Task[None]) -> Task[None]:
    """Let an unexpected error end only this task, because other nodes may have jobs running."""
    try:
        yield from task
    except Exception:
        log.exception("the steps of a node ended with an unexpected error")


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


def run_control_plane(
    expansion: Expansion, plan: Plan, progress: ControlPlaneProgress, peers: PeerLimit
) -> Task[None]:
    """Deploy the control-plane nodes one at a time.

    Once a node has failed to join, the cluster may be unhealthy, so the remaining nodes are
    skipped. A failed preparation has not changed the cluster, so it only affects its own node.
    """
    for node_plan in plan.control_plane:
        name = node_plan.name
        while name not in progress.ready:
            yield NEXT_TURN
        if name in expansion.errors or name in expansion.skipped:
            continue
        if progress.failed_node:
            expansion.skipped[name] = (
                f"{progress.failed_node} failed before it; fix that node, then run the same command"
                " again"
            )
            if name in expansion.created:
                yield from roll_back(expansion, node_plan.node)
            if name in expansion.prepared:
                expansion.run.journal.node_stopped(name)
            continue
        yield from peers.run(name, _join_control_plane(expansion, node_plan, progress))


def _join_control_plane(
    expansion: Expansion, node_plan: NodePlan, progress: ControlPlaneProgress
) -> Task[None]:
    """Wait for a healthy control plane, then run the remaining steps of one control-plane node.

    Whether the node has joined or failed is recorded in ``progress``.
    """
    name = node_plan.name
    if skip_if_stopped(expansion, name):
        # Do not roll back the Node. If this run created it, the next run finds it in the journal.
        if name in expansion.prepared:
            expansion.run.journal.node_stopped(name)
        return
    steps = node_plan.runnable_steps
    if node_plan.has_step(StepName.PREPARE):
        # The early steps have already run with the preparation.
        steps = [step for step in steps if not step.can_run_before_join]
    yield from run_node(expansion, node_plan.node, [HEALTH_STEP, *steps])

    error = expansion.errors.get(node_plan.name)
    # A deleted Node does not mean that etcd is unhealthy, and the next node checks that anyway.
    if error and not isinstance(error, StoppedError) and not termination.is_cause_of(error):
        progress.failed_node = node_plan.name
    if node_plan.name in expansion.finished:
        progress.has_joined = True


def prepare_control_plane_node(
    expansion: Expansion, node_plan: NodePlan, progress: ControlPlaneProgress
) -> Task[None]:
    """Run the steps of a control-plane node that need not wait for other nodes to finish joining.

    These steps create the Node, reconnect the minion and install software. Afterwards the node is
    added to ``progress.ready``, even if a step failed or the node was skipped.
    """
    name = node_plan.name
    if progress.failed_node or skip_if_stopped(expansion, name):
        progress.ready.add(name)
        return
    early_steps = [step for step in node_plan.runnable_steps if step.can_run_before_join]
    try:
        yield from run_node(expansion, node_plan.node, early_steps, is_final=False)
        if name not in expansion.errors:
            expansion.run.progress.set_detail(
                name, StepName.PREPARE, "prepared; waiting for its turn to join"
            )
    finally:
        # ``run_control_plane`` waits for this without a timeout.
        progress.ready.add(name)


def run_worker(expansion: Expansion, node_plan: NodePlan, streak: FailureStreak) -> Task[None]:
    """Run all steps of a worker node, or mark it as skipped.

    It is skipped if the operator has requested a stop, or if it needs a deployment and ``streak``
    shows that the run's first deployments all failed for the same reason.
    """
    name = node_plan.name
    is_deployment = node_plan.has_step(StepName.DEPLOY)
    if is_deployment and (reason := (yield from streak.wait_for_turn(name))):
        if reason not in expansion.skipped.values():
            expansion.run.progress("", StepName.DEPLOY, f"starting no more deployments: {reason}")
        expansion.skipped[name] = reason
        return
    try:
        if not skip_if_stopped(expansion, name):
            yield from run_node(expansion, node_plan.node, node_plan.runnable_steps)
    finally:
        if is_deployment:
            streak.record(node_plan.node, expansion.errors.get(name))


def skip_if_stopped(expansion: Expansion, name: str) -> bool:
    """Mark the node as skipped if a stop has been requested. Return whether it was skipped."""
    requested_by = expansion.run.stop_requested()
    if requested_by:
        expansion.skipped[name] = f"the run was stopped before it began ({requested_by})"
    return bool(requested_by)


def run_node(
    expansion: Expansion, node: NodeSpec, steps: Iterable[Step], is_final: bool = True
) -> Task[None]:
    """Run these steps of a node. If one fails, clean up that node and leave the others running.

    If ``is_final`` is true, the node is marked as finished once the steps have succeeded.
    """
    name = node.name
    yield from expansion.run_steps(name, steps, expansion, node)
    if name not in expansion.errors:
        if is_final:
            expansion.finished.add(name)
            expansion.announce_success(name, "ready")
            expansion.run.journal.node_finished(name)
        return
    try:
        yield from clean_up_failed(expansion, node)
    except Exception as error:
        log.exception("node %s: its rollback ended with an unexpected error", name)
        note = f"the rollback could not be completed: {type(error).__name__}: {error}"
        expansion.rolled_back.setdefault(name, []).append(escape_control_chars(note))

"""Schedule the steps of all nodes of an expansion.

One thread alternates between the nodes. Each node is a generator that yields while it waits. Salt
forks to start a job, and threads do not survive a fork. A single order of events is also easier to
reason about.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field

from metalk8s_expand.errors import INTERNAL_HINT, ExpandError, StoppedError
from metalk8s_expand.expansion.failure_streak import FailureStreak
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import NodePlan, Plan
from metalk8s_expand.expansion.rollback import clean_up_failed, roll_back
from metalk8s_expand.expansion.step_table import HEALTH_STEP
from metalk8s_expand.nodes import termination
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.runs.operation import Task, build_node_error
from metalk8s_expand.runs.steps import Step, StepName
from metalk8s_expand.sanitize import escape_control_chars

log = logging.getLogger(__name__)


TICK_S = 0.2
_ENDED = object()


@dataclass
class ControlPlaneProgress:
    """The control-plane nodes that are prepared or cannot be, and the one that failed to join.

    ``joined`` says that one has joined during this run.
    """

    ready: set[str] = field(default_factory=set)
    failed: str = ""
    joined: bool = False


def schedule(
    expansion: Expansion,
    plan: Plan,
    progress: ControlPlaneProgress | None = None,
    streak: FailureStreak | None = None,
) -> None:
    """Execute the plan: prepare all hosts in parallel, and deploy workers beside them.

    Control-plane nodes are deployed one after another, each as soon as its host is prepared. At
    most ``max_parallel`` hosts are prepared, or workers deployed, at a time. The hosts of
    control-plane nodes come first, because the others wait for nobody. If a deployment adds voters,
    all workers wait for the first control-plane node: from then on two voters run.

    ``progress`` and ``streak`` continue those of an earlier part of the same plan.
    """
    expansion.plans.update({item.node.name: item for item in plan.nodes})
    progress = progress or ControlPlaneProgress()
    streak = streak or FailureStreak()
    workers = [run_worker(expansion, item, streak) for item in reversed(plan.workers)]
    waiting: list[Task] = []
    for item in reversed(plan.control_plane):
        if item.has(StepName.PREPARE):
            waiting.append(prepare_member(expansion, item, progress))
        else:
            progress.ready.add(item.node.name)
    serial = [run_control_plane(expansion, plan, progress)] if plan.control_plane else []
    parallel: list[Task] = []
    workers_wait = plan.workers_wait
    with expansion.run.journal.gathered():
        while serial or parallel or waiting or workers:
            beside = progress.joined and plan.workers_join_beside
            if workers and (beside or not (serial and workers_wait)):
                waiting, workers = workers + waiting, []
            while waiting and len(parallel) < plan.max_parallel:
                parallel.append(waiting.pop())
            serial, parallel = advance_all(expansion, serial), advance_all(expansion, parallel)
            # A learner may outlive its step: a deployment goes on after its timeout.
            for learner in expansion.learners.values():
                learner.promote_if_ready()
            expansion.run.journal.catch_up()
            if not streak.has_stopped_batch or not waiting:
                expansion.run.clock.sleep(TICK_S)
    ended = expansion.finished | expansion.errors.keys() | expansion.skipped.keys()
    for item in plan.nodes:
        name = item.node.name
        if name not in ended:
            lost = ExpandError("its steps ended without a result", hint=INTERNAL_HINT)
            expansion.errors[name] = build_node_error(name, lost)


def advance_all(expansion: Expansion, tasks: list[Task]) -> list[Task]:
    """Advance each node once, and return the nodes that have further steps.

    An unexpected error ends its task alone: jobs of other nodes run.
    """
    remaining = []
    for task in tasks:
        # One step of a node may take long.
        expansion.run.lock.tick()
        try:
            if next(task, _ENDED) is not _ENDED:
                remaining.append(task)
        except Exception:
            log.exception("the steps of a node ended with an unexpected error")
    return remaining


def run_control_plane(expansion: Expansion, plan: Plan, progress: ControlPlaneProgress) -> Task:
    """Deploy the control-plane nodes one after another.

    After a failure, add no further member to the unhealthy cluster. A host that could not be
    prepared has not changed the cluster, so the other nodes go on.
    """
    for item in plan.control_plane:
        name = item.node.name
        while name not in progress.ready:
            yield None
        if name in expansion.errors or name in expansion.skipped:
            continue
        if progress.failed:
            expansion.skipped[name] = (
                f"{progress.failed} failed before it; fix that node, then run the same command"
                " again"
            )
            if name in expansion.created:
                yield from roll_back(expansion, item.node)
            if name in expansion.prepared:
                expansion.run.journal.node_stopped(name)
            continue
        if skip_if_stopped(expansion, name):
            # Its Node stays for the next run, which finds it in the journal.
            if name in expansion.prepared:
                expansion.run.journal.node_stopped(name)
            continue
        # What is done early has been done, if there was a preparation.
        prepared = item.has(StepName.PREPARE)
        left = [step for step in item.own_steps if not (prepared and step.early)]
        yield from run_node(expansion, item.node, [HEALTH_STEP, *left])
        stopped = isinstance(expansion.errors.get(name), StoppedError)
        # A deleted Node says nothing about etcd, and the next node begins with a health check.
        deleted = termination.is_cause_of(expansion.errors.get(name))
        progress.failed = name if name in expansion.errors and not (stopped or deleted) else ""
        progress.joined = progress.joined or name in expansion.finished


def prepare_member(expansion: Expansion, item: NodePlan, progress: ControlPlaneProgress) -> Task:
    """Run the steps of a control-plane node until its host is prepared."""
    name = item.node.name
    if progress.failed or skip_if_stopped(expansion, name):
        progress.ready.add(name)
        return
    early = [step for step in item.own_steps if step.early]
    try:
        yield from run_node(expansion, item.node, early, ends=False)
        if name not in expansion.errors:
            expansion.run.progress(
                name, StepName.PREPARE, "the host is prepared and waits for its turn"
            )
    finally:
        # The control plane waits for this without a limit.
        progress.ready.add(name)


def run_worker(expansion: Expansion, item: NodePlan, streak: FailureStreak) -> Task:
    name = item.node.name
    if item.has(StepName.DEPLOY) and (reason := (yield from streak.admit(name))):
        if reason not in expansion.skipped.values():
            expansion.run.progress("", StepName.DEPLOY, f"starting no more deployments: {reason}")
        expansion.skipped[name] = reason
        return
    try:
        if not skip_if_stopped(expansion, name):
            yield from run_node(expansion, item.node, item.own_steps)
    finally:
        if item.has(StepName.DEPLOY):
            streak.record(item.node, expansion.errors.get(name))


def skip_if_stopped(expansion: Expansion, name: str) -> bool:
    """Skip a node that has not begun when a stop is requested; return whether it is skipped."""
    requested_by = expansion.run.stop_requested()
    if requested_by:
        expansion.skipped[name] = f"the run was stopped before it began ({requested_by})"
    return bool(requested_by)


def run_node(
    expansion: Expansion, node: NodeSpec, steps: Iterable[Step], ends: bool = True
) -> Task:
    """Run steps of one node, and clean up after an error, which ends this node's steps only.

    ``ends`` says that these are the node's last steps.
    """
    name = node.name
    yield from expansion.run_steps(name, steps, expansion, node)
    if name not in expansion.errors:
        if ends:
            expansion.finished.add(name)
            expansion.run.journal.node_finished(name)
        return
    try:
        yield from clean_up_failed(expansion, node)
    except Exception as error:
        log.exception("node %s: its rollback ended with an unexpected error", name)
        what = f"what else to roll back is unknown: {type(error).__name__}: {error}"
        expansion.rolled_back.setdefault(name, []).append(escape_control_chars(what))

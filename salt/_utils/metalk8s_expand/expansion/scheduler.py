"""Schedule the steps of all nodes of an expansion; the steps do the work.

One thread alternates between the nodes. Each node is a generator that yields while it waits. Salt
forks to start a job, and threads do not survive a fork. A single order of events is also easier to
trust.

Roll back a failed node where removal is safer, and describe the final state of the node. The
rollback removes a Node on which no kubelet has ever reported: nothing else would delete it, and it
blocks the controllers. It also removes an etcd learner that does not answer, because it prevents
the addition of every other member, and a voter that never started, because it counts for the
quorum. The next run resumes with all other changes: installed software, an accepted key, this
project's cordon, and in the standalone deployment a learner that follows. On MetalK8s such a
learner is promoted, because MetalK8s's own requests to etcd can fail while it exists.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field

from metalk8s_expand.cluster import former_hosts, node_registration
from metalk8s_expand.domain import quorum
from metalk8s_expand.domain.node import health, manifest, termination
from metalk8s_expand.domain.node.spec import Node
from metalk8s_expand.domain.plan import NodePlan, Plan
from metalk8s_expand.domain.runs.lease_rules import LockLostError
from metalk8s_expand.domain.steps import DEPLOY, HEALTH, PREPARE
from metalk8s_expand.errors import (
    INTERNAL_HINT,
    ConflictError,
    DeadlineError,
    ExpandError,
    StoppedError,
    UnreachableError,
    visible,
)
from metalk8s_expand.expansion import steps
from metalk8s_expand.expansion.failure_streak import FailureStreak
from metalk8s_expand.expansion.steps import Expansion
from metalk8s_expand.runs.context import Advance, RunContext, failure_of
from metalk8s_expand.runs.orphaned_jobs import JobWatch

# Seconds before a bad answer counts: a starting member or a recovering network answers within this.
PATIENCE_S = 15.0

log = logging.getLogger(__name__)

TICK_S = 0.2
# After these errors a different run or job may work on the node or resume it: no rollback.
KEEP_AS_IS = (LockLostError, StoppedError, DeadlineError)
_ENDED = object()


def final_state(run: RunContext, node: Node) -> str:
    """Return one sentence that describes the final state of the node.

    A failed deployment leaves its cordon, which the next run removes. An operator's cordon stays.
    """
    try:
        node_obj = run.cluster.kube.node(node.name)
    except ExpandError as error:
        return f"unknown: {error.message}"
    if node_obj is None:
        return "there is no Node of this name"
    if termination.is_terminating(node_obj):
        return termination.describe(node_obj)
    cordon, other = "not cordoned", manifest.foreign_cordon(node_obj)
    if manifest.is_cordoned_by_us(node_obj):
        cordon = "cordoned by us, so it takes no Pods"
    elif manifest.is_cordoned_by_deployment(node_obj):
        cordon = f"cordoned by {other}, so it takes no Pods: the next expand deploys it again"
    elif other:
        cordon = (
            f"cordoned by {other}, not by us, so it takes no Pods: kubectl uncordon {node.name},"
            " once it is healthy"
        )
    if not health.is_deployed(node_obj):
        return f"registered, {cordon}; no kubelet has reported"
    return f"{'; '.join(health.ready_problems(node_obj)) or 'Ready'}; {cordon}"


def remove_unstarted_member(run: RunContext, node: Node, done: list[str]) -> Advance:
    """Remove the node's learner that does not answer, or its voter that never started."""
    etcd = run.cluster.access().etcd
    if etcd is None:
        return
    deadline = run.clock.monotonic() + PATIENCE_S
    while True:
        members = etcd.members()
        own = quorum.member_at(members, quorum.peer_url(node.address))
        if own is None:
            return
        # A voter that never started has no name.
        if own.healthy is True or (own.name and not own.learner):
            if own.learner:
                done.append("its etcd learner is kept: it has started, the next run promotes it")
            return
        if run.clock.monotonic() >= deadline:
            break
        yield None
    title = f"its etcd {'learner' if own.learner else 'member'} {own.title}"
    problems = quorum.remove_problems(members, own.id)
    if problems:
        done.append(f"{title} is kept: {'; '.join(problems)}")
        return
    run.lock.check()
    etcd.remove(own.id)
    done.append(f"{title} was removed: {own.error or 'it did not answer'}")


def delete_unclaimed_node(run: RunContext, node: Node, done: list[str]) -> None:
    """Delete a Node that this expansion created and no kubelet has reported on.

    A Node that changes meanwhile is kept.
    """
    kube = run.cluster.kube
    node_obj = kube.node(node.name)
    if node_obj is None or health.is_deployed(node_obj) or not manifest.is_marked(node_obj):
        return
    former_hosts.remember(run.cluster.opts, node)
    if termination.is_terminating(node_obj):
        return
    run.lock.check()
    try:
        kube.delete_node(
            node.name, node_obj["metadata"]["uid"], node_obj["metadata"]["resourceVersion"]
        )
    except ConflictError:
        done.append("its Node is kept: another client changed it at the same time")
        return
    node_registration.forget_owned(kube, node.name)
    done.append("its Node was deleted: no kubelet has ever reported on it")


@dataclass
class ControlPlane:
    """The control-plane nodes that are prepared or cannot be, and the one that failed to join.

    ``joined`` says that one has joined during this run.
    """

    ready: set[str] = field(default_factory=set)
    failed: str = ""
    joined: bool = False


def schedule(
    expansion: Expansion,
    plan: Plan,
    progress: ControlPlane | None = None,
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
    progress = progress or ControlPlane()
    streak = streak or FailureStreak()
    workers = [run_worker(expansion, item, streak) for item in reversed(plan.workers)]
    waiting: list[Advance] = []
    for item in reversed(plan.control_plane):
        if item.has(PREPARE):
            waiting.append(prepare_member(expansion, item, progress))
        else:
            progress.ready.add(item.node.name)
    serial = [run_control_plane(expansion, plan, progress)] if plan.control_plane else []
    parallel: list[Advance] = []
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
            expansion.errors[name] = failure_of(name, lost)


def advance_all(expansion: Expansion, tasks: list[Advance]) -> list[Advance]:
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


def run_control_plane(expansion: Expansion, plan: Plan, progress: ControlPlane) -> Advance:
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
                yield from _roll_back(expansion, item.node)
            if name in expansion.prepared:
                expansion.run.journal.node_stopped(name)
            continue
        if skip_if_stopped(expansion, name):
            # Its Node stays for the next run, which finds it in the journal.
            if name in expansion.prepared:
                expansion.run.journal.node_stopped(name)
            continue
        # What is done early has been done, if there was a preparation.
        prepared = item.has(PREPARE)
        left = [each.name for each in item.own_steps if not (prepared and each.step.early)]
        yield from run_node(expansion, item.node, [HEALTH, *left])
        stopped = isinstance(expansion.errors.get(name), StoppedError)
        # A deleted Node says nothing about etcd, and the next node begins with a health check.
        deleted = termination.is_cause_of(expansion.errors.get(name))
        progress.failed = name if name in expansion.errors and not (stopped or deleted) else ""
        progress.joined = progress.joined or name in expansion.finished


def prepare_member(expansion: Expansion, item: NodePlan, progress: ControlPlane) -> Advance:
    """Run the steps of a control-plane node until its host is prepared."""
    name = item.node.name
    if progress.failed or skip_if_stopped(expansion, name):
        progress.ready.add(name)
        return
    early = [each.name for each in item.own_steps if each.step.early]
    try:
        yield from run_node(expansion, item.node, early, ends=False)
        if name not in expansion.errors:
            expansion.run.progress(name, PREPARE, "the host is prepared and waits for its turn")
    finally:
        # The control plane waits for this without a limit.
        progress.ready.add(name)


def run_worker(expansion: Expansion, item: NodePlan, streak: FailureStreak) -> Advance:
    name = item.node.name
    if item.has(DEPLOY) and (reason := (yield from streak.admit(name))):
        if reason not in expansion.skipped.values():
            expansion.run.progress("", DEPLOY, f"starting no more deployments: {reason}")
        expansion.skipped[name] = reason
        return
    try:
        if not skip_if_stopped(expansion, name):
            yield from run_node(expansion, item.node, [each.name for each in item.own_steps])
    finally:
        if item.has(DEPLOY):
            streak.record(item.node, expansion.errors.get(name))


def skip_if_stopped(expansion: Expansion, name: str) -> bool:
    """Skip a node that has not begun when a stop is requested; return whether it is skipped."""
    requested_by = expansion.run.stop_requested()
    if requested_by:
        expansion.skipped[name] = f"the run was stopped before it began ({requested_by})"
    return bool(requested_by)


def run_node(expansion: Expansion, node: Node, names: Iterable[str], ends: bool = True) -> Advance:
    """Run steps of one node, and clean up after an error, which ends this node's steps only.

    ``ends`` says that these are the node's last steps.
    """
    name = node.name
    yield from expansion.run_steps(name, names, lambda step: getattr(steps, step)(expansion, node))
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
        expansion.rolled_back.setdefault(name, []).append(visible(what))


def clean_up_failed(expansion: Expansion, node: Node) -> Advance:
    """Roll back a failed node and record its final state.

    An error of a job is not its end. While a job may work on the node, its Node stays, and the
    journal names the job to the next run.
    """
    run, name = expansion.run, node.name
    error, changes = expansion.errors[name], expansion.rolled_back.setdefault(name, [])
    if isinstance(error, StoppedError):
        run.journal.node_stopped(name)
    else:
        running, known = yield from _job_on(expansion, node)
        if running and known:
            changes.append(
                f"nothing was rolled back, because its host still works on it: {running}"
            )
        elif not isinstance(error, KEEP_AS_IS):
            yield from _roll_back(expansion, node, keeps_node=bool(running))
            if running:
                changes.append(f"its Node was kept, because a job may work on its host: {running}")
        if not running and not isinstance(error, DeadlineError):
            run.journal.node_finished(name, error.message)
    expansion.states[name] = final_state(expansion.run, node)


def _job_on(expansion: Expansion, node: Node) -> Generator[None, None, tuple[str, bool]]:
    """Return the job that works on a node whose step has failed, and whether the minion says so.

    The job is empty if there is none. A minion that does not answer gets some time: after the
    master was restarted it connects again.
    """
    run, name = expansion.run, node.name
    jobs = [job for (owner, _), job in expansion.jobs.items() if owner == name]
    if not jobs or isinstance(expansion.errors[name], LockLostError):
        return "", True
    watch = JobWatch(run)
    while True:
        if expansion.orchestrations.is_running(jobs[-1]):
            return f"the orchestration {jobs[-1]}", True
        try:
            running = watch.ask([name]).get(name, {})
            if not watch.silent:
                return "; ".join(running.values()), True
            reason = "its minion does not answer"
        except UnreachableError as error:
            reason = error.message
        if not watch.undecided():
            return reason, False
        yield from watch.pause()


def _roll_back(expansion: Expansion, node: Node, keeps_node: bool = False) -> Advance:
    """Roll back what removal makes safer, and note that this run has no claim on the Node.

    The report gets each rolled back change, or the reason against it.
    """
    run, done = expansion.run, expansion.rolled_back.setdefault(node.name, [])
    try:
        learner = expansion.learners.get(node.name)
        if learner and (outcome := (yield from learner.promote_or_remove())):
            done.append(outcome)
        if node.is_etcd:
            yield from remove_unstarted_member(run, node, done)
        if node.name in expansion.created and not keeps_node:
            delete_unclaimed_node(run, node, done)
    except ExpandError as error:
        done.append(f"what else to roll back is unknown: {error.message}")
    if not keeps_node:
        run.journal.node_claimed(node.name)

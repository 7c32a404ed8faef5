"""Roll back a failed node where that is safer than leaving it, and describe its final state.

The rollback deletes a Node that no kubelet has reported on: nothing else would delete it, and it
blocks the controllers. It also removes an unresponsive etcd learner, which would block every other
member from joining, and a voter that never started, which counts toward the quorum.

Everything else stays for the next run to resume: installed software, an accepted key, our cordon,
and in the standalone deployment a learner that is replicating. On MetalK8s such a learner is
promoted, because MetalK8s's own etcd requests can fail while it exists.
"""

from __future__ import annotations

from collections.abc import Generator

from metalk8s_expand.cluster import former_hosts
from metalk8s_expand.errors import (
    ConflictError,
    DeadlineError,
    ExpandError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.etcd import members as etcd_members
from metalk8s_expand.etcd import quorum
from metalk8s_expand.etcd.members import find_by_peer_url
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.nodes import health, termination
from metalk8s_expand.nodes.cordon import (
    describe_external_cordon,
    has_our_cordon_mark,
    is_cordoned_by_deployment,
    is_cordoned_by_us,
)
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.registration.ownership_store import delete_record
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.lock_rules import LockLostError
from metalk8s_expand.runs.operation import Task
from metalk8s_expand.runs.orphaned_jobs import JobWatch

# Seconds before a bad answer counts: a starting member or a recovering network answers within this.
GRACE_PERIOD_S = 15.0
# After these errors a different run or job may work on the node or resume it: no rollback.
KEEP_AS_IS = (LockLostError, StoppedError, DeadlineError)


def describe_final_state(run: RunContext, node: NodeSpec) -> str:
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
    cordon, other = "not cordoned", describe_external_cordon(node_obj)
    if is_cordoned_by_us(node_obj):
        cordon = "cordoned by us, so it takes no Pods"
    elif is_cordoned_by_deployment(node_obj):
        cordon = f"cordoned by {other}, so it takes no Pods: the next expand deploys it again"
    elif other:
        cordon = (
            f"cordoned by {other}, not by us, so it takes no Pods: kubectl uncordon {node.name},"
            " once it is healthy"
        )
    if not health.is_deployed(node_obj):
        return f"registered, {cordon}; no kubelet has reported"
    return f"{'; '.join(health.find_ready_problems(node_obj)) or 'Ready'}; {cordon}"


def remove_unstarted_member(run: RunContext, node: NodeSpec, done: list[str]) -> Task:
    """Remove the node's learner that does not answer, or its voter that never started."""
    etcd = run.cluster.access().etcd
    if etcd is None:
        return
    deadline = run.clock.monotonic() + GRACE_PERIOD_S
    while True:
        members = etcd.members()
        own = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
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
    problems = quorum.find_remove_problems(members, own.id)
    if problems:
        done.append(f"{title} is kept: {'; '.join(problems)}")
        return
    run.lock.check()
    etcd.remove(own.id)
    done.append(f"{title} was removed: {own.error or 'it did not answer'}")


def delete_unclaimed_node(run: RunContext, node: NodeSpec, done: list[str]) -> None:
    """Delete a Node that this expansion created and no kubelet has reported on.

    A Node that changes meanwhile is kept.
    """
    kube = run.cluster.kube
    node_obj = kube.node(node.name)
    if node_obj is None or health.is_deployed(node_obj) or not has_our_cordon_mark(node_obj):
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
    delete_record(kube, node.name)
    done.append("its Node was deleted: no kubelet has ever reported on it")


def clean_up_failed(expansion: Expansion, node: NodeSpec) -> Task:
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
            yield from roll_back(expansion, node, keeps_node=bool(running))
            if running:
                changes.append(f"its Node was kept, because a job may work on its host: {running}")
        if not running and not isinstance(error, DeadlineError):
            run.journal.node_finished(name, error.message)
    expansion.states[name] = describe_final_state(expansion.run, node)


def _job_on(expansion: Expansion, node: NodeSpec) -> Generator[None, None, tuple[str, bool]]:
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


def roll_back(expansion: Expansion, node: NodeSpec, keeps_node: bool = False) -> Task:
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

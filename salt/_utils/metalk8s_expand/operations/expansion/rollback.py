"""Roll back a failed node where that is safer than leaving it, and describe its final state.

The rollback deletes a Node whose host has no configured kubelet: nothing else would delete it, and
it blocks the controllers. It also removes an unresponsive etcd learner, which would block every
other member from joining, and a voter that never started, which counts toward the quorum.

Everything else stays for the next run to resume: installed software, an accepted minion key, and
the cordon that this tool has set. A replicating learner stays too if the deployment added it. One
that the run added is promoted, because the deployment's etcd requests can fail while it exists.

A deployed node that was to get more roles loses those that it does not serve.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd import members as etcd_members
from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.learner import remove_and_confirm
from metalk8s_expand.cluster.etcd.members import find_by_peer_url
from metalk8s_expand.cluster.hosts import prepared_hosts, undeclared_nodes
from metalk8s_expand.cluster.nodes import health, termination
from metalk8s_expand.cluster.nodes.cordon import (
    describe_external_cordon,
    has_our_cordon_mark,
    is_cordoned_by_deployment,
    is_cordoned_by_us,
)
from metalk8s_expand.cluster.nodes.roles import ETCD
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import cordons
from metalk8s_expand.operations.expansion.host_watch import HOST_DOWN_CODE
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.planning.repair_rules import KUBELET_KUBECONFIG
from metalk8s_expand.operations.expansion.roles import withdraw_roles
from metalk8s_expand.operations.preflight.hosts import find_missing_files
from metalk8s_expand.operations.registration.ownership_store import delete_record
from metalk8s_expand.platform.clock import Task
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    ExpandError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.platform.kubernetes.objects import NodeObject
from metalk8s_expand.platform.messages import Command, Hint, Text, join_hints
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.orphaned_jobs import JobWatch

log = logging.getLogger(__name__)

# How long a member may be unresponsive before it is removed. This is enough for a member that is
# starting, or for a brief network outage.
GRACE_PERIOD_S = 15.0
POLL_INTERVAL_S = 0.5
# After these errors, another run or job may be working on the node, or may resume it later.
ERRORS_WITHOUT_ROLLBACK = (LockLostError, StoppedError, DeadlineError)


@dataclass(frozen=True)
class ActiveJob:
    """A Salt job that is, or may be, still running on a failed node."""

    # The job, or the reason why the minion could not be queried.
    description: str
    # False if the minion could not be queried, so that a job cannot be ruled out.
    is_confirmed: bool


def clean_up_failed(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Roll back a failed node if that is safe, and record its final state for the report.

    A step can fail while its Salt job keeps running. If that may be the case, the Node is kept, and
    the job stays in the journal for the next run to find. Only new roles are rolled back after
    a stop request or a timeout, and nothing after the loss of the lock.
    """
    run = expansion.run
    error = expansion.errors[node.name]
    notes = expansion.rolled_back.setdefault(node.name, [])
    node_plan = expansion.plans[node.name]
    added_roles = node_plan.role_change.added
    may_have_joined = expansion.nodes[node.name].is_prepared or not node_plan.prepares_ahead
    if node.name in expansion.unverified and not isinstance(error, LockLostError):
        try:
            yield from cordons.hold(expansion, node.name, cordons.FAILURE_TIMEOUT_S)
        except ExpandError as cordon_error:
            notes.append(f"its cordon could not be confirmed: {cordon_error.message}")
    job = None
    if isinstance(error, StoppedError):
        run.journal.node_stopped(node.name)
    else:
        job = yield from _find_active_job(expansion, node)
        log.debug("node %s: cleaning up after %s; active job: %r", node.name, error.code, job)
        if job and job.is_confirmed:
            notes.append(
                "nothing was rolled back, because a job is still running on its host:"
                f" {job.description}"
            )
        elif may_have_joined and not isinstance(error, ERRORS_WITHOUT_ROLLBACK):
            yield from roll_back(expansion, node, keeps_node=job is not None)
            if job and not added_roles:
                notes.append(
                    "its Node was kept, because a job may still be running on its host:"
                    f" {job.description}"
                )
        if job is None and not isinstance(error, DeadlineError):
            run.journal.node_finished(node.name, error.message)
    if added_roles and not isinstance(error, LockLostError):
        yield from _roll_back_roles(expansion, node, job)
    was_in_service = node_plan.traits.cordons_node and node.name not in expansion.unverified
    if was_in_service and job is None and not isinstance(error, ERRORS_WITHOUT_ROLLBACK):
        # Otherwise the next run removes the mark.
        with suppress(ExpandError):
            yield from cordons.drop_unused_claim(expansion, node.name)
    expansion.states[node.name] = describe_final_state(run, node)


def _roll_back_roles(expansion: Expansion, node: NodeSpec, job: ActiveJob | None) -> Task[None]:
    """Take back a node's new roles, even after a stop, unless its deployment still needs them."""
    notes = expansion.rolled_back[node.name]
    added = expansion.plans[node.name].role_change.added
    finish = Hint(
        "; to finish adding its roles: ", node.command(redeploy=True, plan=expansion.options.plan)
    )
    if job and job.is_confirmed:
        notes.append(Hint(f"that job needs its labels for {', '.join(added)}", finish))
        return
    try:
        yield from withdraw_roles(expansion, node, added, notes, is_host_idle=job is None)
    except ExpandError as error:
        notes.append(Hint(f"the rollback could not be completed: {error.message}", finish))
    if job:
        notes.append(f"its host was left as it is, because a job may be running: {job.description}")


def _find_active_job(expansion: Expansion, node: NodeSpec) -> Task[ActiveJob | None]:
    """Return the job that may still be running on a failed node, or None if there is none.

    An unresponsive minion gets a grace period, because it has to reconnect after a master restart.
    """
    name = node.name
    job_ids = [job for (job_node, _step), job in expansion.jobs.items() if job_node == name]
    if not job_ids or isinstance(expansion.errors[name], LockLostError):
        return None
    last_job = job_ids[-1]
    if expansion.errors[name].code == HOST_DOWN_CODE:
        cluster = expansion.run.cluster
        # A host that is only cut off continues its job, but a preparation cannot make it a node.
        if not cluster.keys().is_accepted(name) or prepared_hosts.has_record(cluster, name):
            return None
        return ActiveJob("it cannot be reached", is_confirmed=False)
    watch = JobWatch(expansion.run)
    while True:
        if expansion.orchestrations.is_running(last_job):
            return ActiveJob(f"the orchestration {last_job}", is_confirmed=True)
        try:
            running_jobs = watch.query([name]).get(name, {})
            if not watch.unresponsive:
                description = "; ".join(running_jobs.values())
                return ActiveJob(description, is_confirmed=True) if description else None
            reason = "its minion does not respond"
        except UnreachableError as error:
            reason = error.message
        if not watch.list_possibly_busy():
            return ActiveJob(reason, is_confirmed=False)
        yield from watch.pause()


def roll_back(expansion: Expansion, node: NodeSpec, keeps_node: bool = False) -> Task[None]:
    """Clean up after a node that failed, and record the outcome in ``expansion.rolled_back``.

    The node's etcd learner is promoted or removed, and a member that never started is removed.
    Unless ``keeps_node`` is set, its Node is deleted if this run created it and no kubelet has
    reported on it.
    """
    run = expansion.run
    notes = expansion.rolled_back.setdefault(node.name, [])
    try:
        learner = expansion.learners.get(node.name)
        if learner and (outcome := (yield from learner.promote_or_remove())):
            notes.append(outcome)
        node_plan = expansion.plans[node.name]
        # Such states only add learners, and the learner of a new role is removed with that role.
        goes_with_role = (
            node_plan.traits.manages_etcd_member and ETCD in node_plan.role_change.added
        )
        may_have_member = node.is_etcd and not goes_with_role
        if may_have_member and (outcome := (yield from remove_unstarted_member(run, node))):
            notes.append(outcome)
        may_delete_node = expansion.nodes[node.name].is_created and not keeps_node
        if may_delete_node and (outcome := delete_node_without_kubelet(expansion, node)):
            notes.append(outcome)
    except ExpandError as error:
        notes.append(f"the rollback could not be completed: {error.message}")
    if not keeps_node:
        run.journal.update(node.name, is_created=False)


def remove_unstarted_member(run: RunContext, node: NodeSpec) -> Task[Text | None]:
    """Remove the node's etcd member if it is an unresponsive learner or a voter that never started.

    This handles members that the deployment's own states have added, and never promotes one. A
    learner that the run added itself is handled by ``Learner.promote_or_remove``.

    Return a note for the report that says whether the member was removed or kept. Return None if
    the node has no member, or has a voter that has started.
    """
    etcd = run.cluster.connect_etcd()
    if etcd is None:
        return None
    deadline = run.clock.monotonic() + GRACE_PERIOD_S
    while True:
        members = etcd.members()
        member = find_by_peer_url(members, etcd_members.format_peer_url(node.address))
        if member is None:
            return None
        # A member has no name until it has started.
        if not member.learner and (member.healthy or member.name):
            return None
        if member.healthy:
            return "its etcd learner is kept: it has started, the next run promotes it"
        if run.clock.monotonic() >= deadline:
            break
        yield POLL_INTERVAL_S

    kind = "learner" if member.learner else "member"
    label = f"its etcd {kind} {member.display_name}"
    if problems := quorum.find_remove_problems(members, member.id):
        return Hint(f"{label} is kept: ", join_hints(problems))
    run.lock.check()
    remove_and_confirm(etcd, member.id, run.clock)
    return f"{label} was removed: {member.error or 'it did not respond'}"


def delete_node_without_kubelet(expansion: Expansion, node: NodeSpec) -> str | None:
    """Delete a Node that this run created, unless a kubelet has reported on it or still may.

    The Node is kept if it is modified concurrently. Return a note for the report, or None if
    deletion was not attempted.

    The node's manifest is first saved on the master, so that the host's address is not lost.
    """
    run = expansion.run
    kube = run.cluster.kube
    # Ask the host first, because any change to the Node after it is read prevents the deletion.
    may_register = _may_register_itself(expansion, node)
    node_obj = kube.node(node.name)
    if node_obj is None or health.is_deployed(node_obj) or not has_our_cordon_mark(node_obj):
        return None
    undeclared_nodes.save_manifest(run.cluster.opts, node)
    if termination.is_terminating(node_obj):
        return None
    if may_register:
        return "its Node is kept: its kubelet could register it again, without the cordon"
    run.lock.check()
    metadata = node_obj["metadata"]
    try:
        kube.delete_node(node.name, metadata["uid"], metadata["resourceVersion"])
    except ConflictError:
        return "its Node is kept: another client changed it at the same time"
    delete_record(kube, node.name)
    return "its Node was deleted: no kubelet has ever reported on it"


def _may_register_itself(expansion: Expansion, node: NodeSpec) -> bool:
    """Return whether the host has a kubelet's credentials, or may have and cannot be checked."""
    run = expansion.run
    if not run.cluster.keys().is_accepted(node.name):
        return False
    files = {node.name: [KUBELET_KUBECONFIG]}
    with run.keep_alive():
        missing = find_missing_files(run.cluster, expansion.settings, files)[node.name]
    return isinstance(missing, UnreachableError) or not missing


def describe_final_state(run: RunContext, node: NodeSpec) -> Text:
    """Describe the state in which a failed node was left, in one line."""
    try:
        node_obj = run.cluster.kube.node(node.name)
    except ExpandError as error:
        return f"unknown: {error.message}"
    if node_obj is None:
        return "there is no Node of this name"
    if termination.is_terminating(node_obj):
        return Hint(termination.describe(node_obj))
    cordon = _describe_cordon(node, node_obj)
    if not health.is_deployed(node_obj):
        return Hint("registered, ", cordon, "; no kubelet has reported")
    readiness = join_hints(health.find_ready_problems(node_obj)) or "Ready"
    return Hint(readiness, "; ", cordon)


def _describe_cordon(node: NodeSpec, node_obj: NodeObject) -> Text:
    """Describe who cordoned the Node.

    The next run removes the cordon of a failed deployment, but never that of an operator.
    """
    if is_cordoned_by_us(node_obj):
        return "still cordoned, so it takes no Pods"
    owner = describe_external_cordon(node_obj)
    if is_cordoned_by_deployment(node_obj):
        return f"cordoned by {owner}, so it takes no Pods; the next expand deploys it again"
    if owner:
        return Hint(
            f"cordoned by {owner}, so it takes no Pods; once it is healthy, run on the bootstrap"
            f" node: ",
            Command(f"kubectl uncordon {node.name}"),
        )
    return "not cordoned"

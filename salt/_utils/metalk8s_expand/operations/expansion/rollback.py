"""Roll back a failed node where that is safer than leaving it, and describe its final state.

A Node without a kubelet blocks the controllers, an unresponsive etcd learner blocks every other
member from joining, and a voter that never started counts toward the quorum. So these go, as do new
roles that a deployed node does not serve. Everything else stays for the next run to resume.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from metalk8s_expand.cluster.etcd import quorum
from metalk8s_expand.cluster.etcd.learner import remove_and_confirm
from metalk8s_expand.cluster.etcd.members import find_by_peer_url, format_peer_url
from metalk8s_expand.cluster.hosts import prepared_hosts, undeclared_nodes
from metalk8s_expand.cluster.nodes import cordon, health, roles, termination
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
from metalk8s_expand.platform.messages import Hint, Text, join_hints
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.orphaned_jobs import JobWatch

# How long a member may be unresponsive before it is removed. This is enough for a member that is
# starting, or for a brief network outage.
GRACE_PERIOD_S = 15.0
POLL_INTERVAL_S = 0.5


def clean_up_failed(expansion: Expansion, node: NodeSpec) -> Task[None]:
    """Roll back what is safe, given the node's error and any job that has outlived its step."""
    run, name = expansion.run, node.name
    error, node_plan = expansion.errors[name], expansion.plans[name]
    notes = expansion.rolled_back.setdefault(name, [])
    has_lock = not isinstance(error, LockLostError)
    # After these errors, another run or job may be working on the node, or may resume it later.
    may_roll_back = not isinstance(error, (LockLostError, StoppedError, DeadlineError))
    may_have_joined = expansion.nodes[name].is_prepared or not node_plan.prepares_ahead

    if has_lock and name in expansion.unverified:
        with _note_failure(notes, "its cordon could not be confirmed"):
            yield from cordons.hold(expansion, name, cordons.FAILURE_TIMEOUT_S)
    job, doubt = yield from _find_job(expansion, name)
    is_idle = not (job or doubt)
    if may_roll_back and may_have_joined and not job:
        yield from roll_back(expansion, node, keeps_node=not is_idle)
    # A step whose job may be running stays in the journal, for the next run to find.
    if isinstance(error, StoppedError):
        run.journal.node_stopped(name)
    elif is_idle and not isinstance(error, DeadlineError):
        run.journal.node_finished(name, error.message)
    # Other nodes act on role labels, so they go even after a stop, unless a job still needs them.
    if has_lock and not job and (added := node_plan.role_change.added):
        with _note_failure(notes):
            yield from withdraw_roles(expansion, node, added, notes, is_host_idle=is_idle)
    was_in_service = node_plan.traits.cordons_node and name not in expansion.unverified
    if may_roll_back and is_idle and was_in_service:
        # If this fails, the next run removes the mark.
        with suppress(ExpandError):
            yield from cordons.drop_unused_claim(expansion, name)

    if job:
        notes.append(f"nothing was rolled back, because a job is still running on its host: {job}")
    elif doubt:
        notes.append(f"the rollback is incomplete, because a job may still be running: {doubt}")
    expansion.states[name] = describe_final_state(run, node)


@contextmanager
def _note_failure(
    notes: list[Text], outcome: str = "the rollback could not be completed"
) -> Iterator[None]:
    try:
        yield
    except ExpandError as error:
        notes.append(f"{outcome}: {error.message}")


def _find_job(expansion: Expansion, name: str) -> Task[tuple[str, str]]:
    """Return the job that still runs on a failed node, and why one cannot be ruled out, or "".

    An unresponsive minion gets a grace period, because it has to reconnect after a master restart.
    """
    cluster, error = expansion.run.cluster, expansion.errors[name]
    job_ids = [job for (owner, _step), job in expansion.jobs.items() if owner == name]
    if not job_ids or isinstance(error, (LockLostError, StoppedError)):
        return "", ""
    if error.code == HOST_DOWN_CODE:
        # A host that is only cut off continues its job, but a preparation cannot make it a node.
        may_join = cluster.keys().is_accepted(name) and not prepared_hosts.has_record(cluster, name)
        return "", "it cannot be reached" if may_join else ""
    watch = JobWatch(expansion.run)
    while not expansion.orchestrations.is_running(job_ids[-1]):
        try:
            running = watch.query([name]).get(name, {})
            if not watch.unresponsive:
                return "; ".join(running.values()), ""
            doubt = "its minion does not respond"
        except UnreachableError as failure:
            doubt = f"its minion cannot be asked: {failure.message}"
        if not watch.list_possibly_busy():
            return "", doubt
        yield from watch.pause()
    return f"the orchestration {job_ids[-1]}", ""


def roll_back(expansion: Expansion, node: NodeSpec, keeps_node: bool = False) -> Task[None]:
    """Settle the node's etcd member, and delete its Node if a run has created that in vain."""
    node_plan = expansion.plans[node.name]
    notes = expansion.rolled_back.setdefault(node.name, [])
    learner = expansion.learners.get(node.name)
    # Such states only add learners, and the learner of a new role is removed with that role.
    is_new_role = node_plan.traits.manages_etcd_member and roles.ETCD in node_plan.role_change.added

    def note(outcome: Text | None) -> None:
        if outcome:
            notes.append(outcome)

    with _note_failure(notes):
        # The run's own learner cannot stay: the deployment's etcd requests can fail beside it.
        if learner:
            note((yield from learner.promote_or_remove()))
        if node.is_etcd and not is_new_role:
            note((yield from _remove_unstarted_member(expansion.run, node)))
        if expansion.nodes[node.name].is_created and not keeps_node:
            note(_delete_node_without_kubelet(expansion, node))
    if not keeps_node:
        expansion.run.journal.update(node.name, is_created=False)


def _remove_unstarted_member(run: RunContext, node: NodeSpec) -> Task[Text | None]:
    """Remove an unresponsive learner or a voter that never started, which the deployment added."""
    etcd = run.cluster.connect_etcd()
    if etcd is None:
        return None
    deadline = run.clock.monotonic() + GRACE_PERIOD_S
    while True:
        members = etcd.members()
        member = find_by_peer_url(members, format_peer_url(node.address))
        # A member has no name until it has started.
        if member is None or (not member.learner and (member.healthy or member.name)):
            return None
        if member.healthy:
            return "its etcd learner is kept: it has started, the next run promotes it"
        if run.clock.monotonic() >= deadline:
            break
        yield POLL_INTERVAL_S

    label = f"its etcd {'learner' if member.learner else 'member'} {member.display_name}"
    if problems := quorum.find_remove_problems(members, member.id):
        return Hint(f"{label} is kept: ", join_hints(problems))
    run.lock.check()
    remove_and_confirm(etcd, member.id, run.clock)
    return f"{label} was removed: {member.error or 'it did not respond'}"


def _delete_node_without_kubelet(expansion: Expansion, node: NodeSpec) -> str | None:
    run, cluster = expansion.run, expansion.run.cluster
    may_register = False
    # Ask the host first, because any change to the Node after it is read prevents the deletion.
    if cluster.keys().is_accepted(node.name):
        files = {node.name: [KUBELET_KUBECONFIG]}
        with run.keep_alive():
            missing = find_missing_files(cluster, expansion.settings, files)[node.name]
        may_register = isinstance(missing, UnreachableError) or not missing
    node_obj = cluster.kube.node(node.name)
    if node_obj is None or health.is_deployed(node_obj) or not cordon.has_our_cordon_mark(node_obj):
        return None
    # The host's address must not be lost with the Node.
    undeclared_nodes.save_manifest(cluster.opts, node)
    if termination.is_terminating(node_obj):
        return None
    if may_register:
        return "its Node is kept: its kubelet could register it again, without the cordon"
    run.lock.check()
    metadata = node_obj["metadata"]
    try:
        cluster.kube.delete_node(node.name, metadata["uid"], metadata["resourceVersion"])
    except ConflictError:
        return "its Node is kept: another client changed it at the same time"
    delete_record(cluster.kube, node.name)
    return "its Node was deleted: no kubelet has ever reported on it"


def describe_final_state(run: RunContext, node: NodeSpec) -> Text:
    try:
        node_obj = run.cluster.kube.node(node.name)
    except ExpandError as error:
        return f"unknown: {error.message}"
    if node_obj is None:
        return "there is no Node of this name"
    if termination.is_terminating(node_obj):
        return Hint(termination.describe(node_obj))
    state = "not cordoned"
    if cordon.is_cordoned_by_us(node_obj):
        state = "still cordoned, so it takes no Pods"
    elif owner := cordon.describe_external_cordon(node_obj):
        state = f"cordoned by {owner}, so it takes no Pods"
    if not health.is_deployed(node_obj):
        return f"registered, {state}; no kubelet has reported"
    return Hint(join_hints(health.find_ready_problems(node_obj)) or "Ready", f"; {state}")

"""The phases of an expansion that precede the steps of its nodes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from metalk8s_expand.clients.salt import orchestrations, salt_ssh
from metalk8s_expand.cluster import running_operations
from metalk8s_expand.errors import ConflictError, LockedError
from metalk8s_expand.expansion import background_snapshot
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.plan import Plan, adds_etcd_member
from metalk8s_expand.hints import format_command
from metalk8s_expand.preflight import hosts as preflight_hosts
from metalk8s_expand.preflight.checks import context as checks_context
from metalk8s_expand.preflight.findings import PreflightResult
from metalk8s_expand.preflight.render import format_unknown_checks
from metalk8s_expand.runs import events, orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.steps import StepName

# Seconds that the preflight of all hosts, and the final checks, may block while a thread renews
# the lock.
HOST_PREFLIGHT_S = 1800.0
# The same for all that a run reads before its first change, in a cluster of thousands of nodes.
PLANNING_TIMEOUT_S = 3600.0


def exclude_busy_nodes(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan without the nodes on which a job of an earlier run still works.

    Their error names the job. The other nodes do not wait for them, except new etcd members if the
    job may add one, too.
    """
    busy = [item.node.name for item in plan.nodes if item.node.name in expansion.run.busy]
    for name in busy:
        expansion.errors[name] = LockedError(
            "a job of an interrupted run still works on this node, so it was left alone",
            node=name,
            problems=[expansion.run.busy[name]],
            hint=(
                "wait for its end and run the same command again. To end the job: salt"
                f" {name} saltutil.kill_job JOB; to give the node up:"
                f" {format_command('remove_node', name)}"
            ),
            log="/var/log/salt/minion on the node",
        )
    for item in plan.without(busy).nodes:
        name = item.node.name
        adds_member = item.node.is_etcd and item.has(StepName.DEPLOY)
        if adds_member and (
            conflict := orphaned_jobs.find_membership_conflict(expansion.run, name)
        ):
            expansion.errors[name] = conflict
            busy.append(name)
    return plan.without(busy)


def check_hosts(expansion: Expansion, plan: Plan) -> PreflightResult:
    """Check all hosts of the plan over SSH. Nothing is changed yet."""
    if plan.empty:
        return PreflightResult()
    run = expansion.run
    with run.lock.renewing(HOST_PREFLIGHT_S):
        for node in plan.touched:
            run.progress.step(node.name, StepName.CHECK_SSH, events.STARTED)
        hosts = preflight_hosts.run_host_preflight(
            run.cluster, plan.touched, expansion.settings, run.clock, run.progress
        )
    expansion.record_host_checks(plan, hosts)
    run.ensure_not_stopped()
    run.journal.try_to_keep()
    return hosts


def exclude_failed_hosts(plan: Plan, hosts: PreflightResult, skip_failed: bool) -> Plan:
    """Return the plan without the hosts that failed.

    Raises UnreachableError or PreflightError for them unless ``skip_failed`` is set.
    """
    error = hosts.error()
    if error and not skip_failed:
        raise error
    return plan.without(hosts.failed)


def ensure_no_other_operation(run: RunContext, plan: Plan) -> None:
    """Raise LockedError if another operation has begun since the check of the cluster.

    MetalK8s's user interface does not know the lock, and the checks of many hosts take minutes.
    """
    if plan.deploying:
        running_operations.ensure_none(run.cluster, run.earlier_jobs)


@contextmanager
def take_snapshot_if_needed(expansion: Expansion, plan: Plan) -> Iterator[None]:
    """Take an etcd snapshot if the plan adds a member.

    A large one is taken during the block if the block has other work; see ``background_snapshot``.
    """
    run = expansion.run
    if adds_etcd_member(plan):
        run.lock.check()
        expansion.background_snapshot = background_snapshot.start(run, expansion.settings, plan)
        if expansion.background_snapshot is None:
            expansion.snapshot = run.save_etcd(expansion.settings)
            run.lock.check()
    try:
        yield
    finally:
        if expansion.background_snapshot:
            expansion.background_snapshot.cancel()


def ensure_job_cache_has_space(run: RunContext, plan: Plan) -> None:
    """Raise SettingsError if the master has no room for the results of the deployments."""
    if plan.deploying:
        orchestrations.ensure_job_cache_has_space(run.cluster.opts)


def prepare_salt_ssh(run: RunContext, plan: Plan) -> None:
    """Prepare the files that the deployments of several nodes would write at once.

    Only MetalK8s's own deployment uses salt-ssh.
    """
    if any(item.has(StepName.DEPLOY) and not item.has(StepName.PREPARE) for item in plan.nodes):
        salt_ssh.prepare_salt_ssh(run.cluster.opts)


def select_nodes_to_change(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan of the nodes that the run changes. Record refused nodes as failed."""
    for item in plan.refused:
        error = ConflictError(item.refused or "", hint="see: salt-run metalk8s_expand.plan")
        expansion.errors[item.node.name] = build_node_error(item.node.name, error)
    return plan.only([item.node.name for item in plan.nodes if item.changes_node])


def format_host_warnings(hosts: PreflightResult) -> list[str]:
    """Return the findings of the hosts that do not fail the preflight.

    What is unknown is one line for each check.
    """
    notes = [str(item) for item in hosts.findings if item.severity == checks_context.WARNING]
    return notes + format_unknown_checks([item.as_dict() for item in hosts.findings])

"""The checks and preparations that ``expand`` runs before the steps of the individual nodes.

A run is one execution of the ``expand`` command, which adds nodes to the cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.deployments import running_operations
from metalk8s_expand.operations.expansion import background_snapshot
from metalk8s_expand.operations.expansion.operation import MINION_LOG, Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan, adds_etcd_member
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preflight.render import format_unknown_checks
from metalk8s_expand.platform.console.names import format_first_names
from metalk8s_expand.platform.errors import ConflictError, LockedError
from metalk8s_expand.platform.hints import format_command
from metalk8s_expand.platform.problems import label_with_node
from metalk8s_expand.platform.salt import orchestrations, salt_ssh
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.operation import build_node_error
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.reports.phases import PhaseName
from metalk8s_expand.runs.reports.schema import UNCHANGED_CODE
from metalk8s_expand.runs.steps import StepName

log = logging.getLogger(__name__)

# How long a background thread keeps renewing the lock while the hosts are checked.
HOST_CHECKS_LOCK_RENEWAL_S = 1800.0
# The same limit for the whole planning phase. It allows for clusters with thousands of nodes.
PLANNING_TIMEOUT_S = 3600.0


def record_plan_notes(expansion: Expansion, plan: Plan, warnings: Sequence[str]) -> None:
    """Add the plan's warnings and unchanged nodes to the report, and print the urgent warnings.

    The report gets one note for each node that needs no change, and one for each item of
    ``warnings``, which is the complete list. Only ``plan.warnings``, the risks that the run is
    about to take (such as a restart of CoreDNS for each node), are also printed right away. The
    plan itself is not printed.
    """
    expansion.notes += [
        label_with_node(UNCHANGED_CODE, name, "nothing to change") for name in plan.unchanged
    ]
    expansion.notes += warnings
    for warning in plan.warnings:
        expansion.run.progress("", "warning", warning)


def exclude_busy_nodes(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan without the nodes on which a Salt job of an earlier run is still running.

    An error is recorded for each excluded node. If such a job may be adding an etcd member, the
    etcd nodes that this run would deploy are excluded too. Other nodes are not affected.
    """
    run = expansion.run
    excluded = []
    for node_plan in plan.only(run.busy).nodes:
        name = node_plan.name
        excluded.append(name)
        expansion.errors[name] = LockedError(
            "a job of an interrupted run is still running on this node, so the node was skipped",
            code="node-busy",
            node=name,
            problems=[run.busy[name]],
            hint=_advise_on_busy_node(node_plan.node),
            log=MINION_LOG,
        )
    for node_plan in plan.without(excluded).nodes:
        if not node_plan.deploys_etcd:
            continue
        if conflict := orphaned_jobs.find_membership_conflict(run, node_plan.name):
            expansion.errors[node_plan.name] = conflict
            excluded.append(node_plan.name)
    if excluded:
        log.debug("excluded because of earlier jobs: %s", format_first_names(excluded))
    return plan.without(excluded)


def _advise_on_busy_node(node: NodeSpec) -> str:
    wait = "wait for the job to finish and run the same command again"
    remove = format_command("remove_node", node.name)
    if node.is_etcd:
        # Killing the job could leave etcd with a voter that never starts. A removal handles that.
        return f"{wait}; if it is stuck, remove the node: {remove}"
    kill = f"salt {node.name} saltutil.kill_job JOB"
    return f"{wait}; to kill the job: {kill}; to remove the node instead: {remove}"


def check_hosts(expansion: Expansion, plan: Plan) -> PreflightResult:
    """Run the preflight checks over SSH on every host that the plan will change.

    The results are returned, and also recorded in ``expansion``. A failed check does not raise.
    """
    if plan.is_empty:
        return PreflightResult()
    run = expansion.run
    started = run.clock.now()
    started_monotonic = run.clock.monotonic()
    with run.lock.renewing(HOST_CHECKS_LOCK_RENEWAL_S):
        for node in plan.hosts_to_check:
            run.progress.step(node.name, StepName.CHECK_SSH, StepState.STARTED)
        hosts = preflight_hosts.run_host_preflight(
            run.cluster, plan.hosts_to_check, expansion.settings, run.clock, run.progress
        )
    expansion.record_host_checks(plan, hosts, started, run.clock.monotonic() - started_monotonic)
    run.ensure_not_stopped()
    run.journal.try_save()
    return hosts


def exclude_or_reject_failed_hosts(plan: Plan, hosts: PreflightResult, skip_failed: bool) -> Plan:
    """Return the plan without the hosts that failed their checks.

    Unless ``skip_failed`` is set, a failed host raises UnreachableError or PreflightError instead.
    """
    error = hosts.error()
    if error and not skip_failed:
        raise error
    return plan.without(hosts.failed)


def format_host_warnings(hosts: PreflightResult) -> list[str]:
    """Return the preflight warnings, followed by one line for each inconclusive check."""
    warnings: list[str] = [
        finding.as_problem for finding in hosts.findings if finding.severity == Severity.WARNING
    ]
    return warnings + format_unknown_checks([finding.as_dict() for finding in hosts.findings])


def ensure_job_cache_has_space(run: RunContext, plan: Plan) -> None:
    """Raise SettingsError if the master lacks the disk space to store the deployments' results."""
    if plan.deploying:
        orchestrations.ensure_job_cache_has_space(run.cluster.opts)


def select_nodes_to_change(expansion: Expansion, plan: Plan) -> Plan:
    """Return the plan with only the nodes to change, and record an error for each rejected node.

    A node is rejected if planning found a reason why the run cannot add or repair it.
    """
    for node_plan in plan.rejected:
        error = ConflictError(
            node_plan.blocker or "",
            code="node-rejected",
            hint=f"fix this, then check the plan: {format_command('plan', node_plan.name)}",
        )
        expansion.errors[node_plan.name] = build_node_error(node_plan.name, error)
    return plan.only([node_plan.name for node_plan in plan.nodes if node_plan.changes_node])


def ensure_no_other_operation(run: RunContext, plan: Plan) -> None:
    """Raise LockedError if the plan deploys nodes while another cluster operation is running.

    The cluster was checked for that when planning began, but an operation may have started since:
    MetalK8s's UI does not take this tool's lock, and checking many hosts takes minutes.
    """
    if plan.deploying:
        running_operations.ensure_none_running(run.cluster, run.earlier_jobs)


@contextmanager
def take_snapshot_if_needed(expansion: Expansion, plan: Plan) -> Iterator[None]:
    """Take an etcd snapshot if the plan adds a member.

    A large snapshot is taken in the background while the ``with`` block does other work, and is
    cancelled when the block exits.
    """
    run = expansion.run
    if adds_etcd_member(plan):
        run.lock.check()
        expansion.background_snapshot = background_snapshot.start(run, expansion.settings, plan)
        if expansion.background_snapshot is None:
            started = run.clock.now()
            expansion.snapshot = run.take_etcd_snapshot(expansion.settings)
            if expansion.snapshot is not None:
                expansion.phases.record(PhaseName.SNAPSHOT, started)
            run.lock.check()
    try:
        yield
    finally:
        if snapshot := expansion.background_snapshot:
            snapshot.cancel()
            expansion.phases.record(PhaseName.SNAPSHOT, snapshot.started, snapshot.finished)


def prepare_salt_ssh(run: RunContext, plan: Plan) -> None:
    """Create salt-ssh's shared files up front, so that concurrent deployments do not race for them.

    Only MetalK8s's deployment uses salt-ssh.
    """
    if any(node_plan.traits.uses_salt_ssh for node_plan in plan.nodes):
        salt_ssh.prepare_salt_ssh(run.cluster.opts)

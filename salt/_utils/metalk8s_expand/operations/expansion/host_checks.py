"""The steps ``check_ssh`` and ``preflight``, which run on all hosts at once, before any change."""

from __future__ import annotations

from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.expansion import waiting_hosts
from metalk8s_expand.operations.expansion.operation import MINION_LOG, Expansion
from metalk8s_expand.operations.expansion.planning.plan import Plan
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.checks.context import Severity
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preflight.render import format_unknown_checks
from metalk8s_expand.platform.errors import ExpandError, LockedError, PreflightError, raise_if_error
from metalk8s_expand.platform.messages import Command, Hint, build_command, to_notice
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.reports.report import StepResult
from metalk8s_expand.runs.steps import HOST_CHECKS, StepName


def select_usable_nodes(expansion: Expansion) -> Plan:
    """Return the plan without the nodes that are busy, or whose host fails its checks.

    Without ``skip_failed``, such a host raises. The minions of prepared hosts start meanwhile.
    """
    run, settings = expansion.run, expansion.settings
    plan = _exclude_busy_nodes(expansion)
    if plan.is_empty:
        return plan
    announce(expansion, plan)
    started_at = run.clock.monotonic()
    resumption = waiting_hosts.Resumption(run, settings, plan)
    resumption.start()
    nodes = plan.hosts_to_check
    hosts = resumption.finish(
        preflight_hosts.run_host_preflight(
            run.cluster, nodes, settings, run.clock, run.progress, starting=resumption.nodes
        )
    )
    expansion.hosts.record_unique(dict.fromkeys(hosts.unique_hosts, started_at))
    expansion.hosts.record_unique(resumption.unique_at)
    record(expansion, plan, hosts)
    run.ensure_not_stopped()
    run.journal.try_save()
    if not expansion.options.skip_failed:
        raise_if_error(hosts.error())
    return plan.without(hosts.failed)


def announce(expansion: Expansion, plan: Plan) -> None:
    for node in plan.hosts_to_check:
        expansion.run.progress.step(node.name, StepName.CHECK_SSH, StepState.STARTED)


def record(expansion: Expansion, plan: Plan, hosts: PreflightResult) -> None:
    """Report each host's results, keep the facts that later steps need, and skip failed hosts."""

    def publish(name: str, step: StepName, error: ExpandError | None) -> None:
        state = StepState.FAILED if error else StepState.DONE
        expansion.run.progress.step(name, step, state, hosts.elapsed, None, error)

    failed = hosts.failed
    for node in plan.hosts_to_check:
        name, progress = node.name, expansion.nodes[node.name]
        has_passed = name not in failed
        expansion.record(name, StepResult(HOST_CHECKS, hosts.started, hosts.elapsed, has_passed))
        publish(name, StepName.CHECK_SSH, hosts.unreachable.get(name))
        if name not in hosts.unreachable:
            error = None if has_passed else PreflightError(hosts.reasons[name])
            publish(name, StepName.PREFLIGHT, error)
        progress.is_former_node = name in hosts.former_nodes
        if (facts := hosts.facts.get(name)) is not None:
            progress.has_salt_leftovers = bool(facts.get("salt_paths"))
            progress.machine_id = facts.get("machine_id")
            progress.etcd_host_facts = facts if node.is_etcd else None
    expansion.skipped = dict(hosts.reasons)
    expansion.notes += [e.as_notice for e in hosts.findings if e.severity == Severity.WARNING]
    expansion.notes += format_unknown_checks(hosts.findings)


def _exclude_busy_nodes(expansion: Expansion) -> Plan:
    """Fail the nodes on which a job of an earlier run is still running.

    If that job may be adding an etcd member, no other may be deployed either.
    """
    run = expansion.run
    for each in expansion.plan.nodes:
        if each.name in run.busy:
            expansion.errors[each.name] = _build_busy_error(each.node, run.busy[each.name])
        elif each.deploys_etcd and (
            error := orphaned_jobs.find_membership_conflict(run, each.name)
        ):
            expansion.errors[each.name] = error
    return expansion.plan.without(expansion.errors)


def _build_busy_error(node: NodeSpec, job: str) -> LockedError:
    # Killing the job of an etcd node could leave a voter that never starts. A removal handles that.
    way_out = Hint("kill it: ", Command(f"salt {node.name} saltutil.kill_job JOB"))
    if node.is_etcd:
        way_out = Hint("remove the node: ", build_command("remove_node", node.name))
    return LockedError(
        "a job of an interrupted run is still running on this node, so the node was skipped",
        code="node-busy",
        node=node.name,
        problems=[to_notice(job)],
        hint=Hint("run the same command again once it has finished; if it is stuck, ", way_out),
        log=MINION_LOG,
    )

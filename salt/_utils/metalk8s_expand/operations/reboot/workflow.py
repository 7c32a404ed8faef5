"""Take the nodes of a plan through their steps, until one fails or the window closes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.health import monitor_peers, verification
from metalk8s_expand.cluster.workloads import recovery_rules
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.reboot.plan import NodeRebootPlan, RebootPlan
from metalk8s_expand.operations.reboot.steps import CHECK_TIMEOUT_S, RETRY_HINT, Reboot, RebootBatch
from metalk8s_expand.platform.clock import NEXT_TURN, Task, Wait, poll_problems, run_task
from metalk8s_expand.platform.errors import DeployError, ExpandError, StoppedError, UnreachableError
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.record import MAX_BYTES
from metalk8s_expand.runs.reports.report import OperationResult, ReportDetails, describe_cluster
from metalk8s_expand.runs.scheduler import run_tasks

# How many of the nodes that were rebooted last are checked again before the next one starts.
RECHECKED_NODES = 3
# The share of the journal for the nodes in progress. A storage server may have hundreds of volumes.
MAX_BASELINE_BYTES = MAX_BYTES // 2


def execute_reboots(run: RunContext, settings: Settings, plan: RebootPlan) -> OperationResult:
    options, before = plan.request.options, describe_cluster(plan.all_nodes.values(), plan.members)

    def explain_stop(requested_by: Callable[[], str] = run.stop_requested) -> str:
        if requester := requested_by():
            return f"the run was stopped ({requester})"
        is_late = options.window_s and run.progress.elapsed() >= options.window_s
        return "the window has closed" if is_late else ""

    # A stop is announced at once, but the nodes in progress must not be left cordoned or down.
    watch = running_operations.watch(run)
    run = replace(run, ensure_alone=watch, stop_requested=lambda: explain_stop() and "")
    batch = RebootBatch(run, settings, notes=list(plan.warnings), plan=plan, done=list(plan.done))
    run.progress.set_node_count(len(plan.nodes))
    run.workloads.accept(plan.accepted_losses)
    # Our cordon must not revive a removal that was called off.
    run.journal.record_request(plan.owners)
    for name in run.journal.record.reboots | plan.records:
        run.journal.update(name, reboot=plan.records.get(name))
    run.journal.save()
    for in_parallel, nodes in groupby(plan.nodes, lambda node: node.may_run_in_parallel):
        tasks = {node.name: _run_node(batch, node, explain_stop) for node in nodes}
        run_tasks(tasks, run.clock, options.max_parallel if in_parallel else 1)
    if plan.nodes:
        batch.pod_test.clean_up(run.clock)
    if not batch.errors:
        run_task(_recheck(batch, batch.done), run.clock)
    remaining = () if batch.errors else tuple(batch.skipped)
    for each in plan.unreachable:
        # The plan has left the node out, so its approval cannot cover it.
        command = plan.request.build_rest([str(each.node)], dry_run=options.is_reviewed)
        hint = Hint("once it does: ", command)
        batch.errors[str(each.node)] = UnreachableError(each.message, code=each.code, hint=hint)
    if not batch.errors and not remaining:
        _close_requests(run, plan.request.key)

    planned = {node.name: tuple(step.name.value for step in node.steps) for node in plan.nodes}
    reports = [
        replace(batch.build_node_report(name), planned_steps=planned.get(name, ()))
        for name in [*planned, *sorted(batch.errors.keys() - planned)]
    ]
    details: ReportDetails = {"patched_nodes": batch.patched, "rebooted_nodes": batch.rebooted}
    result = OperationResult(batch.build_report(reports), not plan.nodes, [], details, before)
    if not remaining:
        return result
    command = plan.request.build_rest(remaining)
    stop = StoppedError(batch.skipped[remaining[0]], hint=Hint("for the other nodes: ", command))
    return result.with_details({"command": command.text}).with_failure(stop)


def _run_node(
    batch: RebootBatch, node: NodeRebootPlan, explain_stop: Callable[[], str]
) -> Task[None]:
    run, name = batch.run, node.name
    if not batch.errors and not batch.skipped:
        yield from _recheck(batch, batch.done[-RECHECKED_NODES:])
    while batch.active and not batch.errors and _must_wait(batch, node):
        active = set(batch.active)
        while active <= batch.active.keys():
            yield NEXT_TURN
    run.clock.tick()
    if batch.errors:
        batch.skipped[name] = f"the run has ended at {next(iter(batch.errors))}"
    elif not (node.record.baseline or node.is_rebooted) and (reason := explain_stop()):
        batch.skipped[name] = reason
    else:
        if earlier := recovery_rules.load_disturbance(node.node, is_open=True):
            run.workloads.disturbances[name] = earlier
        batch.active[name] = node
        yield from batch.run_steps(name, node.steps, Reboot(batch, node))
        del batch.active[name]
        error = batch.errors.get(name)
        run.journal.node_finished(name, error.message if error else "")
        if not error:
            batch.done.append(name)
            batch.announce_success(name, "back in service")


def _must_wait(batch: RebootBatch, node: NodeRebootPlan) -> bool:
    """A workload with a staying Pod is short of it for the whole reboot, and may have no budget."""
    for other in batch.active.values():
        shared = node.workloads & other.workloads
        if shared.intersection([*node.staying.values(), *other.staying.values()]):
            return True
    try:
        if sum(map(batch.estimate_bytes, [node, *batch.active.values()])) > MAX_BASELINE_BYTES:
            return True
        kube = batch.run.cluster.kube
        return monitor_peers.would_isolate_others(kube, {node.name, *batch.active})
    except UnreachableError:
        return True


def _recheck(batch: RebootBatch, names: Sequence[str]) -> Task[None]:
    """A bad kernel may take a few minutes to bring its host down."""
    run = batch.run
    what = "it to work as it did after its reboot"
    wait = Wait(what, CHECK_TIMEOUT_S, hint=RETRY_HINT, error=DeployError, code="node-unhealthy")
    for name in names:
        find = partial(verification.find_node_problems, run.cluster, name, verification.END_OF_RUN)
        try:
            run.clock.tick()
            yield from poll_problems(replace(wait, node=name), find, run.clock)
        except ExpandError as error:
            batch.errors[name] = error
            if record := run.journal.record.get(name).reboot:
                run.journal.update(name, reboot=replace(record, is_done=False))
            return


def _close_requests(run: RunContext, key: str) -> None:
    """End this request, and each other one whose last nodes it has finished.

    The journal's last write stores this, so that only a run with a report ends a request.
    """
    records = run.journal.record.reboots
    unfinished = {other for each in records.values() if not each.is_done for other in each.requests}
    for name, record in records.items():
        others = tuple(other for other in record.requests if other != key and other in unfinished)
        is_needed = others or record.baseline
        run.journal.update(name, reboot=replace(record, requests=others) if is_needed else None)

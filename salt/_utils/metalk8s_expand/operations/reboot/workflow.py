"""Take the nodes of a plan through their steps, until the first one fails."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.workloads import recovery_rules
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.deployments.health import verification
from metalk8s_expand.operations.reboot.plan import NodeRebootPlan, RebootPlan
from metalk8s_expand.operations.reboot.steps import CHECK_TIMEOUT_S, RETRY_HINT, Reboot, RebootBatch
from metalk8s_expand.platform.clock import Task, Wait, poll_problems, run_task
from metalk8s_expand.platform.errors import DeployError, ExpandError
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.report import Report
from metalk8s_expand.runs.scheduler import run_tasks

# How many of the nodes that were rebooted last are checked again before the next one starts.
RECHECKED_NODES = 3


def execute_reboots(run: RunContext, settings: Settings, plan: RebootPlan) -> Report:
    run = replace(run, ensure_alone=running_operations.watch(run))
    batch = RebootBatch(run, settings, notes=list(plan.warnings), plan=plan, done=list(plan.done))
    run.progress.set_node_count(len(plan.nodes))
    run.workloads.accept(plan.accepted_losses)
    # Our cordon must not revive a removal that was called off.
    run.journal.record_request(plan.removals)
    for name in run.journal.record.reboots:
        run.journal.update(name, reboot=plan.records.get(name))
    run.journal.save()
    for in_parallel, nodes in groupby(plan.nodes, lambda node: node.may_run_in_parallel):
        tasks = {node.name: _run_node(batch, node) for node in nodes}
        run_tasks(tasks, run.clock, plan.request.options.max_parallel if in_parallel else 1)
    if not batch.errors:
        run_task(_recheck(batch, batch.done), run.clock)
    if not batch.errors:
        # The journal's last write stores this, so that only a run with a report ends the request.
        for name, record in run.journal.record.reboots.items():
            others = tuple(key for key in record.requests if key != plan.request.key)
            run.journal.update(name, reboot=replace(record, requests=others) if others else None)
    reports = [batch.build_node_report(name) for name in plan.done if name in batch.errors]
    for node in plan.nodes:
        steps = tuple(step.name for step in node.steps)
        reports.append(replace(batch.build_node_report(node.name), planned_steps=steps))
    return batch.build_report(reports)


def _run_node(batch: RebootBatch, node: NodeRebootPlan) -> Task[None]:
    run, name = batch.run, node.name
    if not batch.errors:
        yield from _recheck(batch, batch.done[-RECHECKED_NODES:])
    if batch.errors:
        batch.skipped[name] = f"the run has ended at {next(iter(batch.errors))}"
        return
    if node.record and (earlier := recovery_rules.load_disturbance(node.node, is_open=True)):
        run.workloads.disturbances[name] = earlier
    yield from batch.run_steps(name, [each.step for each in node.steps], Reboot(batch, node))
    batch.claims.pop(name, None)
    error = batch.errors.get(name)
    run.journal.node_finished(name, error.message if error else "")
    if not error:
        batch.done.append(name)
        batch.announce_success(name, "rebooted")


def _recheck(batch: RebootBatch, names: Sequence[str]) -> Task[None]:
    """A bad kernel may take a few minutes to bring its host down."""
    run = batch.run
    for name in names:
        find = partial(verification.find_node_problems, run.cluster, name, verification.END_OF_RUN)
        wait = Wait(
            "it to work as it did after its reboot",
            CHECK_TIMEOUT_S,
            node=name,
            hint=RETRY_HINT,
            error=DeployError,
            code="node-unhealthy",
        )
        try:
            run.clock.tick()
            yield from poll_problems(wait, find, run.clock)
        except ExpandError as error:
            batch.errors[name] = error
            if record := run.journal.record.get(name).reboot:
                run.journal.update(name, reboot=replace(record, is_done=False))
            return

"""Implement ``plan``, ``expand`` and ``add_node``.

The function ``expand`` is the order of an expansion. A plan, a dry run, the operator's question and
the run share one decision.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from metalk8s_expand.clients.salt import cache
from metalk8s_expand.cluster.access import list_members
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import exclusive_run
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.errors import ExpandError, raise_if_error
from metalk8s_expand.etcd.snapshots.backup import predict_failure
from metalk8s_expand.expansion import canary, planner, voter_restarts, workflow
from metalk8s_expand.expansion.adjustments.learners import InheritedLearners
from metalk8s_expand.expansion.final_checks import run_final_checks
from metalk8s_expand.expansion.follow_up import clean_up_learners, finish_run, read_final_state
from metalk8s_expand.expansion.minion_checks import check_ca_minion, describe_unresponsive_minions
from metalk8s_expand.expansion.operation import Expansion
from metalk8s_expand.expansion.options import ExpandOptions, format_resume_command
from metalk8s_expand.expansion.plan import Plan, SelectPlan, adds_etcd_member
from metalk8s_expand.expansion.recovery import find_unready_pods
from metalk8s_expand.expansion.render_plan import render_confirmation, render_plan
from metalk8s_expand.expansion.scheduler import schedule
from metalk8s_expand.nodes.health import UNTESTED
from metalk8s_expand.preflight import cluster_checks
from metalk8s_expand.preflight import hosts as preflight_hosts
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.plans import find_plan_change
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.storage import read_cluster_state, save_report

# What a caller without a terminal does instead.
SHOW_FIRST = (
    "show the plan with salt-run metalk8s_expand.plan, then run exactly this plan: plan=DIGEST"
    " instead of confirm=True"
)


def plan(ctx: CommandContext, request: ExpandRequest, preflight: bool = False) -> Result:
    """Return the plan, and the first reason why ``expand`` refuses it.

    With ``preflight``, also the result of the checks of its hosts.
    """
    arguments.validate_flags(preflight=preflight)
    return ctx.render(render_plan, _foreseen(ctx, request, ExpandOptions(), preflight)[1])


def _foreseen(
    ctx: CommandContext, request: ExpandRequest, options: ExpandOptions, preflight: bool
) -> tuple[Plan, Result, ExpandError | None]:
    """Return what ``expand`` would do: the plan, its data, and the first reason against it.

    Save the plan, so that a later call can report changes.
    """
    request = with_saved_plan(ctx, request, options.digest)
    settings, names = ctx.resolve(request)
    errors: list[ExpandError | None] = []
    with ctx.cluster.one_look():
        current, warnings = decide(ctx, request, options, settings, names, errors.append)
        data = {**current.as_dict(), **request.to_saved(names), "warnings": warnings}
        cache.save_plan(ctx.opts, data)
        if adds_etcd_member(current):
            members = list_members(ctx.cluster.access())
            errors.append(predict_failure(settings.etcd_snapshot, members or ()))
        if preflight:
            result = preflight_hosts.run_host_preflight(
                ctx.cluster, current.touched, settings, ctx.clock, ctx.progress
            )
            data["preflight"] = result.as_dict()
            errors.append(None if options.skip_failed else result.error())
    error = next(filter(None, errors), None)
    data["refusal"] = error.as_dict() if error else None
    data["retcode"] = error.retcode if error else 0
    return current, data, error


def whole_plan(plan: Plan) -> Plan:
    return plan


def decide(
    ctx: CommandContext,
    request: ExpandRequest,
    options: ExpandOptions,
    settings: Settings,
    names: tuple[str, ...] | None,
    judge: Callable[[ExpandError | None], object],
    run: RunContext | None = None,
    select_plan: SelectPlan = whole_plan,
) -> tuple[Plan, list[str]]:
    """Return the current plan, and what the operator should know of it.

    ``judge`` gets what speaks against each part, or None: a run raises the first, and a preview
    shows it. The ``run`` leaves nodes with jobs of earlier runs alone.
    """
    known, busy = (run.earlier_jobs, run.busy) if run else ((), {})
    world = ctx.cluster
    judge(cluster_checks.check_cluster(world, settings, settings.chosen(names), known))
    current = planner.compute_plan(world, settings, names, ctx.clock, request.redeploy)
    judge(find_plan_change(current, options.digest, request.saved))
    current = select_plan(current)
    free = current.without(busy)
    judge(free.refusal)
    judge(voter_restarts.find_error(world, free.nodes))
    judge(check_ca_minion(world, settings, free))
    warnings = planner.find_warnings(world, settings, current)
    return current, warnings + describe_unresponsive_minions(world, settings, current)


def with_saved_plan(
    ctx: CommandContext, request: ExpandRequest, digest: str | None
) -> ExpandRequest:
    """Return the request, completed from the saved plan with this digest, if there is one."""
    return request.with_saved_plan(None if digest is None else cache.load_plan(ctx.opts, digest))


def expand_or_preview(
    ctx: CommandContext, request: ExpandRequest, options: ExpandOptions
) -> Result:
    """Run the expansion, or with ``dry_run`` show what it would do, for the caller's terminal.

    With ``confirm``, the operator is asked first, before the run waits for the lock. There is no
    question if there is nothing to do. Raises SettingsError without a terminal, the error that
    ``expand`` would refuse the plan with, and StoppedError if the operator refuses it.
    """
    if options.dry_run:
        data = _foreseen(ctx, request, options, preflight=True)[1]
        return ctx.render(render_plan, {**data, "dry_run": True})
    if options.confirm:
        ctx.ensure_can_ask(SHOW_FIRST)
        current, data, error = _foreseen(ctx, request, options, preflight=False)
        raise_if_error(error)
        if not current.empty:
            ctx.ask(f"expand {request.selection}", render_confirmation(data))
        # The run executes the shown plan and no other.
        options = replace(options, digest=current.digest)
    return ctx.render(render_report, expand(ctx, request, options))


def expand(
    ctx: CommandContext,
    request: ExpandRequest,
    options: ExpandOptions,
    select_plan: SelectPlan = whole_plan,
) -> Result:
    """Add the requested nodes that are not in the cluster yet; return the report of the run.

    ``select_plan`` selects the part of the plan to run, while the run holds the lock. Raises an
    ExpandError before the first change. Errors of nodes are in the report.
    """
    request = with_saved_plan(ctx, request, options.digest)
    settings, names = ctx.resolve(request)
    command = f"expand {request.selection}"
    chosen = [node.name for node in settings.chosen(names)]
    has_etcd_nodes = any(settings.nodes[name].is_etcd for name in chosen)
    with exclusive_run(
        ctx,
        command,
        options.wait_s,
        chosen,
        settings.deploy_timeout,
        changes_members=has_etcd_nodes,
        while_waiting=InheritedLearners().promote_if_ready,
    ) as run:
        # Decide, as plan does: the cluster, the steps, the hosts. Nothing is changed yet.
        with run.interruptible(workflow.PLANNING_TIMEOUT_S), run.cluster.one_look():
            if run.waited:
                # Meanwhile the operator may have changed the declaration.
                settings, names = ctx.resolve(request)
            run.progress("", "cluster", "checking it")
            plan, warnings = decide(
                ctx, request, options, settings, names, raise_if_error, run, select_plan
            )
            for name in plan.outlived:
                # The master forgets the result of the job after a day.
                run.journal.deployment_settled(name)
            before = read_cluster_state(run.cluster)
            expansion = Expansion.begin(run, settings)
            expansion.notes += [f"{name}: nothing to change" for name in plan.unchanged]
            expansion.notes += warnings
            for warning in plan.warnings:
                run.progress("", "warning", warning)
            free = workflow.exclude_busy_nodes(expansion, plan)
            hosts = workflow.check_hosts(expansion, free)
            usable = workflow.exclude_failed_hosts(free, hosts, options.skip_failed)
            expansion.notes += workflow.format_host_warnings(hosts)
            workflow.ensure_job_cache_has_space(run, usable)

        # Change: register, reconnect, deploy, verify, uncordon. MetalK8s's deployment of each node
        # waits for minions that are down, so the nodes to deploy come last.
        run.ensure_not_stopped()
        changing = workflow.select_nodes_to_change(expansion, usable)
        workflow.ensure_no_other_operation(run, changing)
        clean_up_learners(expansion)
        expansion.monitors_pod_network = plan.pod_network is not None
        with workflow.take_snapshot_if_needed(expansion, changing):
            workflow.prepare_salt_ssh(run, changing)
            run.progress.expect(len(changing.nodes))
            down = find_unready_pods(run, changing)
            schedule(expansion, changing.without(changing.deploying))
            canary.deploy_nodes(expansion, changing.only(changing.deploying))

        # Report. From here an error is a note, because the report lists the changes.
        check = partial(run_final_checks, expansion, plan, names, options.probe)
        problems = finish_run(expansion, usable, down, check)
        stopped = bool(run.stop_requested())
        after = before if plan.empty else read_final_state(expansion)
        report = expansion.build_report(expansion.reports(plan), problems, stopped)
        data = {
            **report.as_dict(),
            "unchanged": plan.empty,
            "command": format_resume_command(request, options),
        }
        untested = [] if options.probe or plan.empty else [UNTESTED]
        data.update(cluster={"before": before, "after": after}, untested=untested)
        return save_report(run, {**data, **plan.as_report()})

"""Implement the runner functions ``plan``, ``expand`` and ``add_node``.

They compare the cluster with the declaration (the node list in the pillar), and add or repair nodes
until the two match. Read ``expand`` for the phases of a run.

A run, or expansion, is one execution of ``expand`` or ``add_node``.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from metalk8s_expand.cluster.verification import COREDNS
from metalk8s_expand.commands import arguments
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import exclusive_run
from metalk8s_expand.commands.request import ExpandRequest
from metalk8s_expand.deployments.metalk8s.adjustments.learners import InheritedLearners
from metalk8s_expand.operations.expansion import canary, workflow
from metalk8s_expand.operations.expansion.completion import (
    clean_up_learners,
    find_follow_up,
    finish_run,
    read_final_state,
)
from metalk8s_expand.operations.expansion.final_checks import run_final_checks
from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.operations.expansion.options import ExpandOptions, format_resume_command
from metalk8s_expand.operations.expansion.planning.plan import SelectPlan
from metalk8s_expand.operations.expansion.planning.preview import (
    apply_saved_plan,
    plan_and_check,
    preview_expansion,
)
from metalk8s_expand.operations.expansion.planning.render import render_confirmation, render_plan
from metalk8s_expand.operations.expansion.planning.schema import PreviewData
from metalk8s_expand.operations.expansion.pod_verification import list_untested
from metalk8s_expand.operations.expansion.recovery import find_unready_pods
from metalk8s_expand.operations.expansion.scheduler import schedule
from metalk8s_expand.platform.errors import raise_if_error
from metalk8s_expand.platform.problems import serialize_texts
from metalk8s_expand.runs.reports.phases import PhaseName
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.schema import FollowUpData
from metalk8s_expand.runs.reports.storage import read_cluster_state, save_report

NO_TERMINAL_HINT = (
    "replace confirm=True with plan=DIGEST, after reviewing the plan: salt-run metalk8s_expand.plan"
)


def plan(
    ctx: CommandContext, request: ExpandRequest, preflight: bool = False, verbose: bool = False
) -> Result:
    """Return what ``expand`` would do, and the first error that would stop it from starting.

    The cluster is not changed. With ``preflight``, the hosts are also checked over SSH.
    """
    arguments.validate_flags(preflight=preflight, verbose=verbose)
    options = ExpandOptions(verbose=verbose)
    preview = preview_expansion(ctx, request, options, preflight)
    return _render_preview(ctx, preview.data, options)


def expand_or_preview(
    ctx: CommandContext, request: ExpandRequest, options: ExpandOptions
) -> Result:
    """Run the expansion, or only preview it if ``options.dry_run`` is set, and render the result.

    With ``options.confirm``, the operator is shown the plan and prompted before the run waits for
    the lock, unless there is nothing to do. In that mode, this raises SettingsError if there is no
    terminal, StoppedError if the operator declines, and any error that would stop the plan from
    running.
    """
    if options.dry_run:
        preview = preview_expansion(ctx, request, options, preflight=True)
        return _render_preview(ctx, {**preview.data, "dry_run": True}, options)
    if options.confirm:
        ctx.ensure_can_prompt(NO_TERMINAL_HINT)
        preview = preview_expansion(ctx, request, options, preflight=False)
        raise_if_error(preview.error)
        if not preview.plan.is_empty:
            blocks = render_confirmation(preview.data, options.verbose)
            ctx.confirm_plan(f"expand {request.selection}", blocks)
        # Run only the plan that the operator has seen.
        options = replace(options, digest=preview.plan.digest)
    return ctx.render(
        partial(render_report, confirm=options.confirm), expand(ctx, request, options)
    )


def expand(
    ctx: CommandContext,
    request: ExpandRequest,
    options: ExpandOptions,
    select_plan: SelectPlan | None = None,
) -> Result:
    """Bring the requested nodes into the cluster, and return the report of the run.

    The run holds a cluster-wide lock (a Lease). ``select_plan``, if given, is called under that
    lock with the computed plan, and returns the part of it to run. An error before the first change
    is raised. Later errors are listed in the report.
    """
    request = apply_saved_plan(ctx, request, options.digest)
    settings, names = ctx.resolve(request)
    selected = settings.select_nodes(names)
    with exclusive_run(
        ctx,
        f"expand {request.selection}",
        options.wait_s,
        [node.name for node in selected],
        settings.deploy_timeout,
        changes_members=any(node.is_etcd for node in selected),
        while_waiting=InheritedLearners(settings).promote_if_ready,
    ) as run:
        # Phase 1: check the cluster, plan, and check the hosts. Nothing is changed yet.
        planning_started = run.clock.now()
        with run.interruptible(workflow.PLANNING_TIMEOUT_S), run.cluster.cache_reads():
            if run.waited:
                # The operator may have edited the declaration while this run was waiting.
                settings, names = ctx.resolve(request)
            run.progress("", "plan", "checking the cluster")
            plan, warnings = plan_and_check(
                ctx, request, options, settings, names, raise_if_error, run, select_plan
            )
            for name in plan.unrecorded_successes:
                # This node's deployment succeeded after the run that started it had exited. Record
                # that in the journal (the ConfigMap that records a run's progress) now, because the
                # master's job cache expires after a day.
                run.journal.clear_unfinished(name)
            state_before = read_cluster_state(run.cluster)
            expansion = Expansion.create(run, settings, options.probe)
            workflow.record_plan_notes(expansion, plan, warnings)
            available = workflow.exclude_busy_nodes(expansion, plan)
            expansion.phases.record_planning(run.progress.started, planning_started)
            hosts = workflow.check_hosts(expansion, available)
            usable = workflow.exclude_or_reject_failed_hosts(available, hosts, options.skip_failed)
            expansion.notes += workflow.format_host_warnings(hosts)
            workflow.ensure_job_cache_has_space(run, usable)

        # Phase 2: create or update the Nodes, reconnect minions, deploy, verify and uncordon.
        run.ensure_not_stopped()
        changing = workflow.select_nodes_to_change(expansion, usable)
        workflow.ensure_no_other_operation(run, changing)
        clean_up_learners(expansion)
        expansion.monitors_pod_network = plan.pod_network is not None
        with workflow.take_snapshot_if_needed(expansion, changing):
            with expansion.phases.measure(PhaseName.SALT_SSH):
                workflow.prepare_salt_ssh(run, changing)
            run.progress.set_node_count(len(changing.nodes))
            if not plan.is_empty:
                run.journal.update_checks(due=[COREDNS])
            already_unready = find_unready_pods(run, changing)
            # Deploy last, after minions have been reconnected: each of MetalK8s's deployments waits
            # for every minion that is down.
            schedule(expansion, changing.without(changing.deploying))
            canary.deploy_nodes(expansion, changing.only(changing.deploying))

        # Phase 3: finish and report. The report must list the changes, so errors are recorded.
        check_cluster = partial(run_final_checks, expansion, plan, names)
        finish_run(expansion, usable, already_unready, check_cluster)
        is_stopped = bool(run.stop_requested())
        state_after = state_before if plan.is_empty else read_final_state(expansion)
        follow_up: list[FollowUpData] = run.call_or_note_failure(
            "the check for follow-up work",
            partial(find_follow_up, expansion, plan),
            default=[],
            notes=expansion.notes,
        )
        report = expansion.build_report(expansion.build_node_reports(plan), is_stopped)
        return save_report(
            run,
            {
                **report.as_dict(),
                "unchanged": plan.is_empty,
                "command": format_resume_command(request, options),
                "cluster": {"before": state_before, "after": state_after},
                "phases": expansion.phases.as_list(),
                "follow_up": follow_up,
                "untested": serialize_texts([*expansion.untested, *list_untested(expansion, plan)]),
                **plan.summarize(),
            },
        )


def _render_preview(ctx: CommandContext, data: PreviewData, options: ExpandOptions) -> Result:
    return ctx.render(partial(render_plan, options=options), data)

"""Implement the runner function ``prepare``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from metalk8s_expand.cluster.config.arguments import parse_all
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.expand import Expand
from metalk8s_expand.commands.lifecycle import Preview, RunScope, perform
from metalk8s_expand.operations.expansion.planning.plan import ExpansionPreview, Plan
from metalk8s_expand.operations.expansion.planning.preview import serialize_plan
from metalk8s_expand.operations.expansion.request import ExpandOptions, ExpandRequest
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.findings import PreflightResult
from metalk8s_expand.operations.preparation import planner, workflow
from metalk8s_expand.operations.preparation.planner import render_plan
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command, build_command
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.options import collect_arguments, parse_options
from metalk8s_expand.runs.reports.report import OperationResult


def prepare(ctx: CommandContext, arguments: Mapping[str, Any]) -> Result:
    """Install the software on the selected hosts, without changing the cluster."""
    request, options = parse_all(
        lambda: ExpandRequest.parse(arguments["nodes"], arguments["profiles"], None, arguments),
        lambda: parse_options(ExpandOptions, arguments),
    )
    saved_plan = approvals.load(ctx.opts, planner.PreparationPlan.kind, options.plan)
    return perform(ctx, Prepare(request.with_saved_plan(saved_plan), options))


class Prepare(Expand):
    """The ``Action`` that prepares the requested hosts: the first part of an expansion."""

    @property
    def title(self) -> str:
        return f"prepare {self.request.selection}"

    def build_command(self, **overrides: object) -> Command:
        arguments = collect_arguments(self.request.options, self.options, **overrides)
        return build_command("prepare", **self.request.selection.arguments(), **arguments)

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope:
        selected = settings.select_nodes(self.request.selection.resolve(settings))
        registered = set(map(get_name, ctx.cluster.kube.nodes()))
        names = [node.name for node in selected if node.name not in registered]
        return RunScope(names, settings.deploy_timeout)

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        yield workflow.prepare_hosts(run, settings, self.request, self.options)

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview:
        cluster, request, options = ctx.cluster, self.request, self.options
        with cluster.cache_reads():
            snapshot = read_snapshot(cluster)
            errors: list[ExpandError | None] = []
            plan, warnings = planner.plan_and_check(
                cluster, snapshot, settings, request, options.plan, ctx.clock, errors.append
            )
            saved = approvals.offer(ctx.opts, plan.kind, serialize_plan(plan, settings, request))
            checked: Plan = plan
            hosts = PreflightResult()
            if options.dry_run:
                hosts = preflight_hosts.run_host_preflight(
                    cluster, plan.hosts_to_check, settings, ctx.clock, ctx.progress, snapshot
                )
                errors.append(None if options.skip_failed else hosts.error())
                checked = planner.reject_former_nodes(plan, hosts.former_nodes)
                errors.append(checked.rejection)
                # The run compares the digest before it checks the hosts.
                saved = {**serialize_plan(checked, settings, request), "digest": saved["digest"]}
        error = next(filter(None, errors), None)
        preview = ExpansionPreview(checked, saved, error, warnings, hosts, options.dry_run)
        return Preview(preview.as_dict(), partial(render_plan, preview), error, bool(checked.waves))

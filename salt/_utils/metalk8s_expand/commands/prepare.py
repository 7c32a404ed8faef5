"""Implement the runner function ``prepare``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

from metalk8s_expand.cluster.config.arguments import parse_all
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.snapshot import read_snapshot
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.exclusive_run import RunScope
from metalk8s_expand.commands.lifecycle import Preview, perform
from metalk8s_expand.operations.expansion.planning.schema import PreviewData
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.preflight import hosts as preflight_hosts
from metalk8s_expand.operations.preflight.cluster_checks import check_cluster
from metalk8s_expand.operations.preparation import planner, workflow
from metalk8s_expand.operations.preparation.options import PrepareOptions
from metalk8s_expand.operations.preparation.render import render_dry_run, render_plan
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.hints import Command, Hint, build_command
from metalk8s_expand.platform.kubernetes.metadata import get_name
from metalk8s_expand.platform.problems import serialize_details, serialize_texts
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.options import collect_arguments, parse_options
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH, find_plan_change
from metalk8s_expand.runs.result import OperationResult

PLAN_KIND = "preparation"


def prepare(ctx: CommandContext, arguments: Mapping[str, Any]) -> Result:
    """Install the software on the selected hosts, without changing the cluster."""
    request, options = parse_all(
        lambda: ExpandRequest.parse(arguments["nodes"], arguments["profiles"], None, arguments),
        lambda: parse_options(PrepareOptions, arguments),
    )
    if options.plan:
        request = request.with_saved_plan(cache.load_plan(ctx.opts, options.plan, PLAN_KIND))
    return perform(ctx, Prepare(request, options))


@dataclass(frozen=True)
class Prepare:
    """The ``Action`` that prepares the requested hosts."""

    request: ExpandRequest
    options: PrepareOptions

    @property
    def title(self) -> str:
        return f"prepare {self.request.selection}"

    def build_command(self, **overrides: object) -> Command:
        arguments = collect_arguments(self.request.options, self.options, **overrides)
        return build_command("prepare", **self.request.selection.arguments(), **arguments)

    @property
    def no_terminal_hint(self) -> Hint:
        return Hint(
            "replace confirm=True with plan=DIGEST, after reviewing the plan: ",
            build_command("prepare", **self.request.selection.arguments(), dry_run=True),
        )

    def read_settings(self, ctx: CommandContext) -> Settings:
        settings, _ = ctx.resolve(self.request)
        return settings

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview:
        data, error = self._plan(ctx, settings)
        digest = data["digest"]
        render = partial(render_plan, data)
        if self.options.dry_run:
            arguments = collect_arguments(self.options, plan=digest[:SHORT_DIGEST_LENGTH])
            render = partial(render_dry_run, data, build_command("prepare", **arguments))
        approved = Prepare(replace(self.request, saved=data), replace(self.options, plan=digest))
        return Preview(data, render, error, has_work=bool(data["waves"]), approve=lambda: approved)

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope:
        selected = settings.select_nodes(self.request.selection.resolve(settings))
        registered = set(map(get_name, ctx.cluster.kube.nodes()))
        names = [node.name for node in selected if node.name not in registered]
        return RunScope(names, settings.deploy_timeout)

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        yield workflow.prepare_hosts(run, settings, self.request, self.options)

    def _plan(
        self, ctx: CommandContext, settings: Settings
    ) -> tuple[PreviewData, ExpandError | None]:
        """Compute and save the plan. Also return the first error that would stop the run."""
        cluster, request, options = ctx.cluster, self.request, self.options
        with cluster.cache_reads():
            snapshot = read_snapshot(cluster)
            errors = [check_cluster(cluster, snapshot, settings, [])]
            plan = planner.compute_plan(cluster, snapshot, settings, request, ctx.clock)
            errors += [find_plan_change(plan, options.plan, request.saved), plan.rejection]
            saved_request = request.to_saved(request.selection.resolve(settings))
            data = cast(PreviewData, {**plan.as_dict(), **saved_request})
            data["warnings"] = serialize_texts(plan.warnings)
            data["warning_details"] = serialize_details(plan.warnings)
            cache.save_plan(ctx.opts, data, PLAN_KIND)
            if options.dry_run:
                hosts = preflight_hosts.run_host_preflight(
                    cluster, plan.hosts_to_check, settings, ctx.clock, ctx.progress, snapshot
                )
                data["preflight"] = hosts.as_dict()
                errors.append(None if options.skip_failed else hosts.error())
                checked = planner.reject_former_nodes(plan, hosts.former_nodes)
                errors.append(checked.rejection)
                # The run compares the digest before it checks the hosts.
                data = cast(PreviewData, {**data, **checked.as_dict(), "digest": plan.digest})
        error = next(filter(None, errors), None)
        data["refusal"] = error.as_dict() if error else None
        return data, error

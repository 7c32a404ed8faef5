"""Implement the runner functions ``plan``, ``expand`` and ``add_node``.

``operations/expansion/steps.py`` lists the steps and says when a node needs each. ``workflow.py``
beside it has the work before and after them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from metalk8s_expand.cluster.config.arguments import parse_all, validate_flags
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.lifecycle import Preview, RunScope, perform
from metalk8s_expand.operations.expansion import workflow
from metalk8s_expand.operations.expansion.planning.plan import Plan, SelectPlan
from metalk8s_expand.operations.expansion.planning.preview import preview_expansion
from metalk8s_expand.operations.expansion.planning.render import render_confirmation, render_plan
from metalk8s_expand.operations.expansion.request import (
    ExpandOptions,
    ExpandRequest,
    PlanOptions,
    build_expand_command,
    build_single_node_request,
)
from metalk8s_expand.operations.learners import InheritedLearners
from metalk8s_expand.platform.console.text import Block
from metalk8s_expand.platform.messages import Command
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.options import parse_options
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH
from metalk8s_expand.runs.reports.report import OperationResult


def plan(ctx: CommandContext, arguments: Mapping[str, Any]) -> Result:
    """Return what ``expand`` would do, and the first error that would stop it from starting."""
    request = _parse_request(arguments)
    preflight = arguments["preflight"]
    _, options = parse_all(
        lambda: validate_flags(preflight=preflight), lambda: parse_options(ExpandOptions, arguments)
    )
    settings, _ = ctx.resolve(request)
    options = replace(options, dry_run=True)
    preview = preview_expansion(
        ctx.cluster, settings, request, options, ctx.clock, ctx.progress, preflight
    )
    digest = preview.saved["digest"][:SHORT_DIGEST_LENGTH]
    command = build_expand_command(request, options, plan=digest)
    return ctx.render(lambda _: render_plan(preview, command, options.verbose), preview.as_dict())


def expand(ctx: CommandContext, arguments: Mapping[str, Any]) -> Result:
    """Add or repair the nodes that the arguments of ``expand`` or ``add_node`` select."""
    request, options = parse_all(
        lambda: _parse_request(arguments), lambda: parse_options(ExpandOptions, arguments)
    )
    saved_plan = approvals.load(ctx.opts, Plan.kind, options.plan)
    return perform(ctx, Expand(request.with_saved_plan(saved_plan), options))


def _parse_request(arguments: Mapping[str, Any]) -> ExpandRequest:
    overrides = arguments.get("kwargs")
    if "node" in arguments:
        request = build_single_node_request(arguments["node"], overrides)
        return replace(request, options=parse_options(PlanOptions, arguments))
    return ExpandRequest.parse(arguments["nodes"], arguments["profiles"], overrides, arguments)


@dataclass(frozen=True)
class Expand:
    """The ``Action`` that brings the requested nodes into the cluster."""

    request: ExpandRequest
    options: ExpandOptions
    # Called under the lock with the computed plan. Returns the part of it to run.
    select_plan: SelectPlan | None = None

    @property
    def title(self) -> str:
        return f"expand {self.request.selection}"

    def build_command(self, **overrides: object) -> Command:
        return build_expand_command(self.request, self.options, **overrides)

    def approve(self, digest: str) -> Expand:
        return replace(self, options=replace(self.options, plan=digest))

    def read_settings(self, ctx: CommandContext) -> Settings:
        settings, _ = ctx.resolve(self.request)
        return settings

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview:
        options = self.options
        preview = preview_expansion(
            ctx.cluster,
            settings,
            self.request,
            options,
            ctx.clock,
            ctx.progress,
            preflight=options.dry_run,
        )

        def render(command: Command | None) -> list[Block]:
            if command is None:
                return render_confirmation(preview, options.verbose)
            return render_plan(preview, command, options.verbose, is_dry_run=True)

        return Preview(preview.as_dict(), render, preview.error, has_work=not preview.plan.is_empty)

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope:
        selected = settings.select_nodes(self.request.selection.resolve(settings))
        return RunScope(
            [node.name for node in selected],
            settings.deploy_timeout,
            changes_members=any(node.is_etcd for node in selected),
            while_waiting=InheritedLearners(settings).promote_if_ready,
        )

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        planned = workflow.plan_expansion(
            run, settings, self.request, self.options, self.select_plan
        )
        yield workflow.execute_expansion(planned)

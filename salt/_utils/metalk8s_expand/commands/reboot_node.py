"""Implement the runner function ``reboot_node``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from metalk8s_expand.cluster.config.arguments import NODES, parse_all, parse_selection
from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.commands.context import CommandContext, Result
from metalk8s_expand.commands.lifecycle import Preview, RunScope, perform
from metalk8s_expand.deployments.cluster_wide import running_operations
from metalk8s_expand.operations.reboot.plan import NodeRebootPlan, RebootPlan, plan_reboots
from metalk8s_expand.operations.reboot.request import RebootOptions, RebootRequest
from metalk8s_expand.operations.reboot.steps import REBOOT_STEPS
from metalk8s_expand.operations.reboot.workflow import execute_reboots
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.messages import group_rows, render_warnings
from metalk8s_expand.platform.console.previews import render_preview
from metalk8s_expand.platform.console.text import Block, Row, Segment, build_text_block
from metalk8s_expand.platform.errors import ExpandError, SettingsError, raise_if_error
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.options import parse_options
from metalk8s_expand.runs.reports.render import render_losses
from metalk8s_expand.runs.reports.report import OperationResult


def reboot_node(ctx: CommandContext, arguments: Mapping[str, Any]) -> Result:
    selection, options = parse_all(
        lambda: parse_selection(arguments[NODES], arguments["profiles"]),
        lambda: parse_options(RebootOptions, arguments),
    )
    if not selection.arguments():
        preview = build_command("reboot_node", "*", dry_run=True)
        hint = Hint("give names, a glob or profiles; to preview all nodes: ", preview)
        message = "no node is selected, and a reboot never defaults to all nodes"
        raise SettingsError(message, code="invalid-argument", hint=hint)
    return perform(ctx, RebootNode(RebootRequest(selection, options)))


@dataclass(frozen=True)
class RebootNode:
    request: RebootRequest

    @property
    def options(self) -> RebootOptions:
        return self.request.options

    @property
    def title(self) -> str:
        return f"reboot_node {self.request.selection}"

    def build_command(self, **overrides: object) -> Command:
        return self.request.build_command(**overrides)

    def approve(self, digest: str) -> RebootNode:
        return RebootNode(replace(self.request, options=replace(self.options, plan=digest)))

    def read_settings(self, ctx: CommandContext) -> Settings:
        return ctx.settings()

    def preview(self, ctx: CommandContext, settings: Settings) -> Preview:
        plan, error = self._plan(ctx.cluster, settings, ctx.clock)
        data = approvals.offer(ctx.opts, plan.kind, plan.as_dict())
        data["refusal"] = error.as_dict() if error else None
        return Preview(data, partial(_render_plan, plan, error), error, bool(plan.nodes))

    def build_scope(self, ctx: CommandContext, settings: Settings) -> RunScope:
        existing = set(map(get_name, ctx.cluster.kube.nodes()))
        return RunScope(self.request.resolve(settings, existing), settings.deploy_timeout)

    def execute(self, run: RunContext, settings: Settings) -> Iterator[OperationResult]:
        with run.keep_alive(interruptible=True):
            plan, error = self._plan(run.cluster, settings, run.base_clock, run.earlier_jobs)
        raise_if_error(error)
        approvals.begin(run, settings, plan, self.options.plan)
        yield execute_reboots(run, settings, plan)

    def _plan(
        self, cluster: ClusterContext, settings: Settings, clock: Clock, jobs: Collection[str] = ()
    ) -> tuple[RebootPlan, ExpandError | None]:
        with cluster.cache_reads():
            plan = plan_reboots(cluster, settings, self.request, REBOOT_STEPS, clock)
        digest, command = self.options.plan, self.request.preview_command
        return plan, (
            running_operations.build_error(running_operations.list_operations(cluster, jobs))
            or plan.rejection
            or approvals.find_change(cluster.opts, settings, plan, digest, command)
        )


def _render_plan(
    plan: RebootPlan, error: ExpandError | None, command: Command | None
) -> list[Block]:
    blocks = [build_text_block(Segment(f"Reboot of {plan.request.selection}", "title"))]
    if plan.nodes:
        groups = group_rows(plan.nodes, lambda node: (node.name, _describe(node)))
        rows = tuple((label, *_describe(group[0])) for label, group in groups)
        header = ("node", "roles", "Pods that are down until it is back")
        planned = {step for node in plan.nodes for step in node.steps}
        actions = tuple((step.name.value, step.purpose) for step in REBOOT_STEPS if step in planned)
        blocks.append(Block(header=header, rows=rows, complete=True))
        blocks.append(Block(header=("step", "action"), rows=actions, complete=True))
    blocks += render_losses(plan.accepted_losses)
    blocks += render_warnings([*plan.warnings, *plan.unreachable])
    action = "power off" if plan.request.options.power_off else "reboot"
    summary = f"{format_count(len(plan.nodes), 'node')} to {action}"
    if (limit := plan.request.options.max_parallel) > 1:
        summary += f", with up to {limit} workers at a time"
    blocks.append(build_text_block(Segment("Plan: ", "title"), summary))
    return render_preview("reboot_node", blocks, error, command if plan.nodes else None)


def _describe(node: NodeRebootPlan) -> Row:
    return (", ".join(node.roles), ", ".join(sorted(node.staying)) or "none")

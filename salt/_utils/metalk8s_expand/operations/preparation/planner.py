"""Plan a preparation, which is an expansion up to its ``prepare`` step, and print that plan."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.interface.traits import Adjustments
from metalk8s_expand.operations.expansion.planning import planner
from metalk8s_expand.operations.expansion.planning.plan import (
    ExpansionPreview,
    NodePlan,
    Plan,
    WaveData,
)
from metalk8s_expand.operations.expansion.planning.preview import select_nodes
from metalk8s_expand.operations.expansion.planning.render import conclude_preview
from metalk8s_expand.operations.expansion.request import ExpandRequest
from metalk8s_expand.operations.expansion.steps import PREPARE_STEP
from metalk8s_expand.operations.preflight.cluster_checks import check_cluster
from metalk8s_expand.operations.preflight.render import render_preflight
from metalk8s_expand.operations.queue.diagnosis import predict_early_joins
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.messages import group_rows, render_warnings
from metalk8s_expand.platform.console.text import Block, Segment, build_text_block
from metalk8s_expand.platform.messages import Command, Hint, Notice, build_command
from metalk8s_expand.platform.salt.saltenv import format_saltenv
from metalk8s_expand.runs import approvals
from metalk8s_expand.runs.plans import Refuse
from metalk8s_expand.runs.steps import PlannedStep, StepName

HOST_WAVE = "hosts"
STEPS = (StepName.CHECK_SSH, StepName.PREFLIGHT, StepName.PREPARE)

TABLE_HEADER = ("host", "roles", "version", "reason")


@dataclass(frozen=True)
class PreparationPlan(Plan):
    """A plan in which all hosts are worked on in parallel, whatever their roles."""

    # The unchanged hosts that are prepared already. The others are deployed.
    prepared: tuple[str, ...] = ()
    kind = "preparation"

    def build_preview_command(self, name: str) -> Command:
        return build_command("prepare", name, dry_run=True)

    @property
    def preparing(self) -> list[str]:
        return [node_plan.name for node_plan in self.nodes if node_plan.steps]

    @property
    def waves(self) -> list[WaveData]:
        wave: WaveData = {"title": HOST_WAVE, "at_once": self.max_parallel, "nodes": self.preparing}
        if self.requested_parallel is not None:
            wave["wanted"] = self.requested_parallel
        return [wave] if wave["nodes"] else []

    @property
    def concurrency(self) -> int:
        return min(self.max_parallel, len(self.preparing))


def reject_former_nodes(plan: Plan, names: Collection[str]) -> Plan:
    """Return the plan with those hosts rejected on which the preflight has found a node."""
    blockers = {name: _describe_used_host(name, "the files of a node") for name in names}
    return replace(plan, nodes=tuple(each.reject(blockers.get(each.name)) for each in plan.nodes))


def plan_and_check(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    request: ExpandRequest,
    digest: str | None,
    clock: Clock,
    refuse: Refuse,
    earlier_jobs: Collection[str] = (),
) -> PreparationPlan:
    # No node joins, so etcd need not be able to take another member.
    refuse(check_cluster(cluster, snapshot, settings, [], earlier_jobs))
    plan = _compute_plan(cluster, snapshot, settings, request, clock, refuse)
    refuse(approvals.find_change(cluster.opts, settings, plan, digest, plan.preview_command))
    refuse(plan.rejection)
    return plan


def _compute_plan(
    cluster: ClusterContext,
    snapshot: ClusterSnapshot,
    settings: Settings,
    request: ExpandRequest,
    clock: Clock,
    refuse: Refuse,
) -> PreparationPlan:
    names, skipped = select_nodes(cluster, snapshot, settings, request, refuse)
    selected = [node.name for node in settings.select_nodes(names)]
    deployed = {name for name, obj in snapshot.nodes.items() if health.is_deployed(obj)}
    new = [name for name in selected if name not in deployed]
    node_plans = planner.compute_plan(cluster, snapshot, settings, new, clock).nodes if new else ()
    is_trusted = cluster.keys().is_accepted
    prepared = tuple(
        each.name for each in node_plans if each.is_prepared and not is_trusted(each.name)
    )
    unchanged = deployed.union(prepared)
    plan = PreparationPlan(
        nodes=tuple(
            _limit_to_preparation(settings, each)
            for each in node_plans
            if each.name not in unchanged
        ),
        unchanged=tuple(name for name in selected if name in unchanged),
        max_parallel=settings.max_parallel,
        prepared=prepared,
        preview_command=request.build_preview_command("prepare", dry_run=True),
    )
    limited = planner.limit_to_master_capacity(cluster, plan, plan.preparing)
    warnings = predict_early_joins(cluster.opts, cluster.kube, [*plan.preparing, *prepared])
    if limited.capacity_warning:
        warnings.append(limited.capacity_warning)
    return replace(
        plan,
        max_parallel=limited.max_parallel,
        requested_parallel=limited.requested_parallel,
        warnings=(*skipped.values(), *warnings),
    )


def _limit_to_preparation(settings: Settings, node_plan: NodePlan) -> NodePlan:
    """Return a node's plan without anything that changes the cluster."""
    adjustments = Adjustments(preparation=node_plan.adjustments.preparation)
    reduced = replace(node_plan, steps=(), changes=(), adjustments=adjustments)
    if node_plan.is_prepared:
        # Its host may be off, so it is not checked.
        reason = "it is prepared, but the master still trusts its minion"
        return replace(reduced, steps=(PlannedStep(PREPARE_STEP, reason),))
    if not node_plan.prepares_ahead:
        return replace(reduced, blocker=node_plan.blocker or _explain_blocker(settings, node_plan))
    return replace(reduced, steps=tuple(step for step in node_plan.steps if step.name in STEPS))


def _explain_blocker(settings: Settings, node_plan: NodePlan) -> Notice:
    node = node_plan.node
    if node_plan.adjustments.preparation is not None:
        return _describe_used_host(node.name, "a Node or a minion")
    if error := node_plan.adjustments.inspection_error:
        message = Hint(f"cannot be prepared now: {error}; try again")
        return Notice("inspection-failed", message, node.name, f"{node.name} ")
    cause = f"the states of {format_saltenv(node.version)} are not recognized"
    if not settings.adjust_deployment:
        cause = f"{PILLAR}:adjust_deployment is false"
    message = Hint(f"cannot be prepared, because {cause}; to add it: ", node.command())
    return Notice("preparation-unsupported", message, node.name, f"{node.name} ")


def _describe_used_host(name: str, evidence: str) -> Notice:
    message = Hint(
        f"cannot be prepared, because it already has {evidence}; to add it: ",
        build_command("expand", name),
        "; to start over: ",
        build_command("remove_node", name),
    )
    return Notice("host-not-new", message, name, f"{name} ")


def render_plan(preview: ExpansionPreview, apply_command: Command | None) -> list[Block]:
    """Render a dry run, or, without a command that applies it, the plan for the prompt."""
    if apply_command is None:
        return _render_hosts(preview)
    blocks = [
        *_render_hosts(preview),
        build_text_block("Dry run: nothing was changed.", joined=True),
    ]
    return conclude_preview(
        "prepare", blocks, preview, apply_command if preview.plan.waves else None
    )


def _render_hosts(preview: ExpansionPreview) -> list[Block]:
    plan = preview.plan
    nodes = [*plan.control_plane, *plan.workers]
    if not nodes:
        return [build_text_block("Nothing to do: every selected host is prepared or deployed.")]
    hosts = [node for node in nodes if node.steps]
    blockers = [node.blocker for node in nodes if node.blocker]
    blocks = []
    summary = f"{format_count(len(hosts), 'host')} to prepare"
    if hosts:
        blocks.append(_render_table(hosts))
        # If all hosts are refused, the error lists them.
        blocks += render_warnings(blockers, Segment("REFUSED: ", "bad"))
        summary += f" (up to {plan.max_parallel} at a time)"
    blocks += render_warnings(preview.warnings)
    if preview.hosts.outcomes:
        blocks += render_preflight(preview.hosts)
    summary += f", {len(plan.unchanged)} unchanged"
    if blockers:
        summary += f", {len(blockers)} refused"
    summary += ". The cluster does not change."
    return [*blocks, build_text_block(Segment("Plan: ", "title"), summary)]


def _render_table(hosts: Sequence[NodePlan]) -> Block:
    def describe(host: NodePlan) -> tuple[str, str, str]:
        return ", ".join(host.node.roles), host.node.version, str(host.steps[-1].reason)

    groups = group_rows(hosts, lambda host: (host.name, describe(host)))
    rows = tuple((label, *describe(group[0])) for label, group in groups)
    return Block(header=TABLE_HEADER, rows=rows, noun="rows")

"""Plan a preparation, which is an expansion up to its ``prepare`` step, and print that plan."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.snapshot import ClusterSnapshot
from metalk8s_expand.deployments.interface.traits import Adjustments
from metalk8s_expand.operations.expansion.planning.builder import choose_steps
from metalk8s_expand.operations.expansion.planning.plan import (
    ExpansionPreview,
    NodePlan,
    Plan,
    Wave,
)
from metalk8s_expand.operations.expansion.planning.planner import Planner
from metalk8s_expand.operations.expansion.planning.preview import select_nodes
from metalk8s_expand.operations.expansion.planning.render import conclude_preview
from metalk8s_expand.operations.expansion.request import ExpandRequest, PlanOptions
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
from metalk8s_expand.runs.steps import StepName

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
    def waves(self) -> list[Wave]:
        names = [each.name for each in self.nodes if each.steps]
        return [Wave("hosts", self.max_parallel, names, self.requested_parallel)] if names else []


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
) -> tuple[PreparationPlan, list[Notice]]:
    """Return the plan and its warnings."""
    # No node joins, so etcd need not be able to take another member.
    refuse(check_cluster(cluster, snapshot, settings, [], earlier_jobs))
    names, skipped = select_nodes(cluster, snapshot, settings, request, refuse)
    selected = [node.name for node in settings.select_nodes(names)]
    new = [name for name in selected if not health.is_deployed(snapshot.nodes.get(name, {}))]
    planner = Planner(cluster, snapshot, settings, clock)
    drafts = planner.compute(new, PlanOptions()).nodes if new else ()
    is_trusted = cluster.keys().is_accepted
    prepared = tuple(e.name for e in drafts if e.is_prepared and not is_trusted(e.name))
    remaining = set(new).difference(prepared)
    plan = PreparationPlan(
        nodes=tuple(_limit_to_preparation(settings, e) for e in drafts if e.name in remaining),
        unchanged=tuple(name for name in selected if name not in remaining),
        max_parallel=settings.max_parallel,
        prepared=prepared,
    )
    preparing = sorted(plan.select(StepName.PREPARE))
    # The risks so far are those of joining.
    planner.risks.clear()
    plan = planner.fit_to_master(plan, len(preparing))
    preview_command = request.build_preview_command("prepare", dry_run=True)
    refuse(approvals.find_change(cluster.opts, settings, plan, digest, preview_command))
    refuse(plan.rejection)
    early_joins = predict_early_joins(cluster.opts, cluster.kube, [*preparing, *prepared])
    return plan, [*skipped.values(), *early_joins, *planner.risks]


def _limit_to_preparation(settings: Settings, draft: NodePlan) -> NodePlan:
    """Return a node's plan without anything that changes the cluster."""
    wanted: Collection[StepName] = STEPS
    if draft.is_prepared:
        reason = "it is prepared, but the master still trusts its minion"
        draft = choose_steps(replace(draft, preparation_gap=reason))
        # Its host may be off, so it is not checked.
        wanted = [StepName.PREPARE]
    elif not draft.prepares_ahead:
        draft = draft.reject(draft.blocker or _explain_blocker(settings, draft))
    steps = tuple(step for step in draft.steps if step.name in wanted)
    adjustments = Adjustments(preparation=draft.adjustments.preparation)
    return replace(draft, steps=steps, changes=(), adjustments=adjustments)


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

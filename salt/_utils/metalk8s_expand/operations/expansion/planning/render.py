"""Render the plan of an expansion for the terminal.

A plan says on one screen what will happen, in which order, and what is risky. With ``verbose``, it
also has the reason for every step and every field of each new Node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.spec import SshSpec
from metalk8s_expand.deployments.interface.traits import (
    CLEAN_UP_LEARNER,
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
    EtcdJoin,
)
from metalk8s_expand.operations.expansion.planning.plan import (
    DELAYED_WORKER_WAVE,
    NEVER_DEPLOYED,
    WORKER_WAVE,
    ExpansionPreview,
    NodePlan,
    Plan,
)
from metalk8s_expand.operations.preflight.render import render_preflight
from metalk8s_expand.platform.console.formatting import format_count, format_names
from metalk8s_expand.platform.console.messages import (
    format_group_label,
    group_by_cause,
    group_rows,
    render_warnings,
)
from metalk8s_expand.platform.console.previews import render_preview
from metalk8s_expand.platform.console.text import (
    MAX_CELL_LENGTH,
    Block,
    Paragraph,
    Row,
    Segment,
    Style,
    build_paragraph,
    build_text_block,
    strip_styles,
)
from metalk8s_expand.platform.errors import PreflightError
from metalk8s_expand.platform.messages import Command, Hint
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.render import render_losses
from metalk8s_expand.runs.steps import PlannedStep, StepName


class NodeAction(NamedTuple):
    # In the table, and in the summary.
    label: str
    summary: str
    style: Style


REFUSE = NodeAction("! REFUSED", "refused", "bad")
WAIT = NodeAction("? wait", "to wait for", "warn")
CHANGE = NodeAction("~ change", "to change", "change")
ADD = NodeAction("+ add", "to add", "add")
# The nodes that need attention come first.
ACTIONS = (REFUSE, WAIT, CHANGE, ADD)

WORK = {
    CLEAN_UP_LEARNER: "promote the etcd learner if it is declared and caught up, or else remove it",
    VERIFY_DAEMON_SETS: "verify the DaemonSet Pods, and restart the controller managers if needed",
    RECHECK_DAEMON_SETS: "verify the DaemonSet Pods again",
    UPDATE_PROXIES: "update the API proxy",
    RESTART_PROXIES: "restart the API proxy",
    # Which of the two spreads the replicas only shows once the new nodes are there.
    RESTART_COREDNS: "restart CoreDNS or evict one replica",
    UNLIST_MASTER: "take the node out of the add-ons' lists of masters",
}
# The other steps only accompany these, or are explained by the differences of the Node.
STEPS_WITH_OWN_REASON = (
    StepName.PREPARE,
    StepName.DRAIN,
    StepName.REVERT_ROLES,
    StepName.RECONNECT,
    StepName.DEPLOY,
)
MAX_ADDRESS_COLUMN_WIDTH = 60


def render_plan(
    preview: ExpansionPreview, command: Command, verbose: bool = False, is_dry_run: bool = False
) -> list[Block]:
    plan = preview.plan
    blocks = render_confirmation(preview, verbose)
    notes = ["Dry run: nothing was changed."] if is_dry_run else []
    if plan.waves and not verbose:
        notes.append("For every detail, run plan with verbose=True.")
    if notes:
        blocks.append(build_text_block(" ".join(notes), joined=True))
    has_work = plan.waves or plan.deferred_work
    blocks = conclude_preview("expand", blocks, preview, command if has_work else None)
    return [replace(block, complete=block.complete or verbose) for block in blocks]


def conclude_preview(
    function: str, blocks: Sequence[Block], preview: ExpansionPreview, command: Command | None
) -> list[Block]:
    """The error omits the problems that the preflight's section already lists."""
    error = preview.error
    is_about_hosts = error and error.code in ("hosts-unreachable", PreflightError.code)
    is_listed = is_about_hosts and preview.hosts.outcomes
    return render_preview(function, blocks, error, command, lists_problems=not is_listed)


def render_confirmation(
    preview: ExpansionPreview, verbose: bool = False, shows_order: bool = True
) -> list[Block]:
    """Render what an operator sees before confirming a run."""
    plan = preview.plan
    nodes = sorted(plan.nodes, key=lambda node: ACTIONS.index(_get_action(node)))
    blocks = [_render_table(plan, nodes), *_render_reasons(nodes, verbose)]
    blocks += _render_list("Order:", _describe_order(plan) if shows_order else (), complete=True)
    steps = _group(
        (", ".join(step.name for step in node.steps), node.name)
        for node in nodes
        if node.changes_node
    )
    for line, names in steps.items():
        title = "Steps: " if len(names) == len(nodes) else f"Steps for {_format(names)}: "
        blocks.append(build_text_block(Segment(title, "title"), line, joined=True))
    work = plan.deferred_work
    if proxies := {*plan.api_proxies}.difference(
        work.get(UPDATE_PROXIES, ()), work.get(RESTART_PROXIES, ())
    ):
        count = format_count(len(proxies), "node")
        text = f"Outdated API proxies are then reloaded, on up to {count}."
        blocks.append(build_text_block(text, joined=True))
    adjustments = _group((line, node.name) for node in nodes for line in _list_adjustments(node))
    lines = [f"{line}: {_format(names)}" for line, names in adjustments.items()]
    blocks += _render_list("Changes to MetalK8s's deployment:", lines, joined=True)
    lines = [f"{WORK.get(kind, kind)}: {_format(names)}" for kind, names in work.items()]
    if plan.pending_checks:
        lines.append(f"check again: {format_names(plan.pending_checks)}")
    blocks += _render_list("Besides the steps:", lines)
    blocks += render_warnings(preview.warnings)
    blocks += render_losses(plan.accepted_losses)
    preflight = render_preflight(preview.hosts) if preview.hosts.outcomes else []
    blocks += [*preflight, replace(_render_summary(plan), joined=len(preflight) == 1)]
    return [replace(block, complete=block.complete or verbose) for block in blocks]


def _get_action(node: NodePlan) -> NodeAction:
    if node.blocker:
        return REFUSE
    if node.only_waits:
        return WAIT
    return CHANGE if node.is_deployed else ADD


def _render_table(plan: Plan, nodes: Sequence[NodePlan]) -> Block:
    """In a large plan, similar nodes share a row."""
    if not nodes:
        if plan.deferred_work or plan.pending_checks:
            return build_text_block("Every declared node matches its declaration.")
        if not plan.unchanged:
            return build_text_block("Nothing to do: no nodes are declared.")
        return build_text_block("Nothing to do: every declared node matches its declaration.")

    def describe(node: NodePlan) -> tuple[str, Segment, str]:
        action = _get_action(node)
        label = action.label + (" (prepared)" if node.is_prepared else "")
        return node.node.profile or "", Segment(label, action.style), str(len(node.steps))

    def format_address(node: NodePlan) -> str:
        # Show any unusual SSH port, because YAML may have parsed it differently than intended.
        address, port = node.node.address, node.node.ssh.port
        return address if port == SshSpec.port else f"{address} port {port}"

    rows: list[Row] = []
    for label, group in group_rows(nodes, lambda node: (node.name, describe(node))):
        profile, action, step_count = describe(group[0])
        addresses = format_names(list(map(format_address, group)), MAX_ADDRESS_COLUMN_WIDTH)
        rows.append((label, profile, addresses, action, step_count))
    if plan.unchanged:
        label = format_group_label(plan.unchanged, MAX_CELL_LENGTH, "")
        rows.append((label, "", "", "  unchanged", "0"))
    header = ("node", "profile", "address", "action", "steps")
    return Block(header=header, rows=tuple(rows), noun="rows")


def _render_reasons(nodes: Sequence[NodePlan], verbose: bool) -> list[Block]:
    """Nodes with the same lines are listed together."""
    lines = {node.name: found for node in nodes if (found := list(_explain(node, verbose)))}

    def describe(name: str) -> tuple[str, str]:
        return name, strip_styles(line.segments for line in lines[name])

    entries = tuple(
        (build_paragraph(Segment(f"{label}:", "title"), indent=2), *lines[names[0]])
        for label, names in group_by_cause(lines, describe, MAX_CELL_LENGTH)
    )
    heading = build_paragraph(Segment("Why:", "title"))
    return [Block(heading, entries=entries, noun="groups of nodes")] if entries else []


def _explain(node: NodePlan, verbose: bool) -> Iterator[Paragraph]:
    """Say why a node is in the plan. A new one needs no explanation."""
    if node.blocker:
        yield build_paragraph(Segment("REFUSED: ", "bad"), Hint(node.blocker), indent=4)
    by_reason: dict[str, list[PlannedStep]] = {}
    for step in node.steps:
        is_notable = step.name in STEPS_WITH_OWN_REASON and step.reason != NEVER_DEPLOYED
        if verbose or is_notable or node.only_waits:
            by_reason.setdefault(str(step.reason), []).append(step)
    for steps in by_reason.values():
        names = ", ".join(step.name for step in steps)
        yield build_paragraph(f"{names}: ", steps[0].reason, indent=4)
    for problem in node.diagnosis.problems:
        yield build_paragraph(Segment("problem: ", "warn"), Hint(problem), indent=4)
    if node.diagnosis.hint:
        yield build_paragraph("if this persists: ", node.diagnosis.hint, indent=4)
    if verbose or (node.node_obj and node.steps):
        yield from (build_paragraph(_render_change(each), indent=4) for each in node.changes)
    if verbose:
        for state in node.adjustments.no_ops:
            yield build_paragraph(f'skip the state "{state}"', indent=4)


def _render_change(change: Change) -> Segment:
    if change.found is None:
        return Segment(f"+ {change.path} = {change.wanted!r}", "add")
    if change.wanted is None:
        return Segment(f"- {change.path} = {change.found!r}", "remove")
    return Segment(f"~ {change.path}: {change.found!r} -> {change.wanted!r}", "change")


def _describe_order(plan: Plan) -> Iterator[str]:
    if canary := plan.canary:
        yield f"first {canary} alone, to test that it reaches the existing Pods"
    for index, wave in enumerate(plan.waves):
        title = wave.title
        pace = "one at a time" if wave.at_once == 1 else f"up to {wave.at_once} at a time"
        if title == DELAYED_WORKER_WAVE and wave.at_once > 1:
            title, pace = WORKER_WAVE, f"{pace}, after the first control-plane node"
        elif index and title != DELAYED_WORKER_WAVE:
            title = f"{'meanwhile' if title == WORKER_WAVE else 'then'} {title}"
        yield f"{title}, {pace}: {_format(wave.nodes)}"


def _list_adjustments(node: NodePlan) -> Iterator[str]:
    adjustments = node.adjustments
    if adjustments.skipped:
        yield "do not kill the controller managers"
    if adjustments.deferred:
        yield f"{WORK[RESTART_COREDNS]}, after the uncordon"
    if adjustments.skipped_uncordon:
        yield "do not uncordon before the verification"
    if adjustments.etcd_join == EtcdJoin.LEARNER:
        yield "join etcd as a learner, which votes once it has caught up"


def _render_summary(plan: Plan) -> Block:
    def count(action: NodeAction) -> list[Segment]:
        kinds = (("control-plane node", plan.control_plane), ("worker", plan.workers))
        numbers = [(sum(_get_action(e) == action for e in nodes), noun) for noun, nodes in kinds]
        if text := " and ".join(format_count(number, noun) for number, noun in numbers if number):
            return [Segment(", "), Segment(f"{text} {action.summary}", action.style)]
        return [Segment(", "), Segment(f"0 {action.summary}")] if action in (ADD, CHANGE) else []

    unchanged = Segment(f", {len(plan.unchanged)} unchanged")
    segments = [*count(ADD), *count(CHANGE), unchanged, *count(WAIT), *count(REFUSE)]
    return build_text_block(Segment("Plan: ", "title"), *segments[1:])


def _render_list(
    title: str, lines: Iterable[str], complete: bool = False, joined: bool = False
) -> list[Block]:
    entries = tuple((build_paragraph(line, indent=2),) for line in lines)
    heading = build_paragraph(Segment(title, "title"))
    block = Block(heading, entries=entries, noun="changes", complete=complete, joined=joined)
    return [block] if entries else []


def _group(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for line, name in pairs:
        groups.setdefault(line, []).append(name)
    return groups


def _format(names: Sequence[str]) -> str:
    return format_names(names, MAX_CELL_LENGTH)

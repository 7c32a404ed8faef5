"""Render the plan of an expansion for the terminal.

By default, a plan says on one screen what will happen, in which order, and what is risky. With
``verbose``, it also has the reason for every step and every field of each new Node.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace

from metalk8s_expand.cluster.nodes.manifest import Change
from metalk8s_expand.cluster.nodes.spec import SshSpec
from metalk8s_expand.deployments.interface.traits import (
    CLEAN_UP_LEARNER,
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
    Adjustments,
    EtcdJoin,
)
from metalk8s_expand.operations.expansion.planning.plan import (
    CONTROL_PLANE_WAVE,
    DELAYED_WORKER_WAVE,
    WORKER_WAVE,
    ExpansionPreview,
    NodePlan,
    Plan,
    WaveData,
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

# Which of the two spreads the replicas only shows once the new nodes are there.
_SPREAD_DNS = "restart CoreDNS or evict one replica"
DEFERRED_WORK_DESCRIPTIONS = {
    CLEAN_UP_LEARNER: "promote the etcd learner if it is declared and caught up, or else remove it",
    VERIFY_DAEMON_SETS: "verify the DaemonSet Pods, and restart the controller managers if needed",
    RECHECK_DAEMON_SETS: "verify the DaemonSet Pods again",
    UPDATE_PROXIES: "update the API proxy",
    RESTART_COREDNS: _SPREAD_DNS,
    UNLIST_MASTER: "take the node out of the add-ons' lists of masters",
}

ADDED = "add"
CHANGED = "change"
REFUSED = "REFUSED"
UNCHANGED = "unchanged"
# The node needs no change but is not healthy, so ``expand`` only waits until it is.
WAITING = "wait"
SYMBOLS = {ADDED: "+", CHANGED: "~", REFUSED: "!", UNCHANGED: " ", WAITING: "?"}
STYLES: Mapping[str, Style] = {
    ADDED: "add",
    CHANGED: "change",
    REFUSED: "bad",
    UNCHANGED: "",
    WAITING: "warn",
}
# Nodes are sorted by action, so that those which need attention come first.
ACTION_ORDER = (REFUSED, WAITING, CHANGED, ADDED)
SUMMARY_LABELS = {
    ADDED: "to add",
    CHANGED: "to change",
    UNCHANGED: "unchanged",
    WAITING: "to wait for",
    REFUSED: "refused",
}
TABLE_HEADER = ("node", "profile", "address", "action", "steps")
MAX_ADDRESS_COLUMN_WIDTH = 60
# The other steps only accompany these, or are explained by the differences of the Node.
STEPS_WITH_OWN_REASON = (
    StepName.DRAIN,
    StepName.REVERT_ROLES,
    StepName.RECONNECT,
    StepName.PREPARE,
    StepName.DEPLOY,
)
VERBOSE_NOTE = "For every detail, run plan with verbose=True."


def render_plan(
    preview: ExpansionPreview,
    command: Command | None = None,
    verbose: bool = False,
    is_dry_run: bool = False,
) -> list[Block]:
    plan = preview.plan
    blocks = render_confirmation(preview, verbose)
    notes = ["Dry run: nothing was changed."] if is_dry_run else []
    if plan.waves and not verbose:
        notes.append(VERBOSE_NOTE)
    if notes:
        blocks.append(build_text_block(" ".join(notes), joined=True))
    has_work = plan.waves or plan.deferred_work
    blocks = conclude_preview("expand", blocks, preview, command if has_work else None)
    return _keep_all_entries(blocks) if verbose else blocks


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
    """Render what an operator sees before confirming a run: its nodes, steps and warnings."""
    plan = preview.plan
    nodes = [*plan.control_plane, *plan.workers]
    nodes.sort(key=lambda node: ACTION_ORDER.index(_get_action(node)))
    blocks = [_render_table(plan, nodes)]
    order = _render_order(plan) if shows_order else []
    if verbose:
        blocks += order
        blocks += _render_section("Steps, with their reasons:", nodes, _render_steps)
        blocks += _render_section("Differences:", nodes, _render_changes)
    else:
        blocks += _render_section("Why:", nodes, _render_causes)
        blocks += order
        blocks += _render_step_names(nodes)
    blocks += _render_proxy_reloads(plan)
    cordoned = {each.node for each in preview.warnings if each.code == "node-cordoned"}
    blocks += _render_adjustments(nodes, cordoned, verbose)
    blocks += _render_deferred_work(plan)
    if plan.pending_checks:
        title = Segment("To check again: ", "title")
        blocks.append(build_text_block(title, format_names(plan.pending_checks), joined=True))
    blocks += render_warnings(preview.warnings)
    blocks += render_losses(plan.accepted_losses)
    preflight = render_preflight(preview.hosts) if preview.hosts.outcomes else []
    blocks += [*preflight, replace(_render_summary(plan), joined=len(preflight) == 1)]
    return _keep_all_entries(blocks) if verbose else blocks


def _keep_all_entries(blocks: Sequence[Block]) -> list[Block]:
    return [replace(block, complete=True) for block in blocks]


def _get_action(node: NodePlan) -> str:
    if node.blocker:
        return REFUSED
    if node.only_waits:
        return WAITING
    return CHANGED if node.is_deployed else ADDED


def _render_table(plan: Plan, nodes: Sequence[NodePlan]) -> Block:
    if nodes:
        return Block(header=TABLE_HEADER, rows=_build_rows(nodes, plan.unchanged), noun="rows")
    if plan.deferred_work or plan.pending_checks:
        return build_text_block("Every declared node matches its declaration.")
    if not plan.unchanged:
        return build_text_block("Nothing to do: no nodes are declared.")
    return build_text_block("Nothing to do: every declared node matches its declaration.")


def _build_rows(nodes: Sequence[NodePlan], unchanged: Sequence[str]) -> tuple[Row, ...]:
    """Return one row per node. In a large plan, similar nodes share a row."""

    def describe(node: NodePlan) -> tuple[str, Segment, str]:
        action = _get_action(node)
        label = f"{SYMBOLS[action]} {action}{' (prepared)' if node.is_prepared else ''}"
        return node.node.profile or "", Segment(label, STYLES[action]), str(len(node.steps))

    rows: list[Row] = []
    for label, group in group_rows(nodes, lambda node: (node.name, describe(node))):
        profile, action, step_count = describe(group[0])
        addresses = format_names(list(map(_format_address, group)), MAX_ADDRESS_COLUMN_WIDTH)
        rows.append((label, profile, addresses, action, step_count))
    if unchanged:
        label = format_group_label(unchanged, MAX_CELL_LENGTH, "")
        rows.append((label, "", "", f"{SYMBOLS[UNCHANGED]} {UNCHANGED}", "0"))
    return tuple(rows)


def _format_address(node: NodePlan) -> str:
    # Show any unusual SSH port, because YAML may have parsed it differently than intended.
    address, port = node.node.address, node.node.ssh.port
    return address if port == SshSpec.port else f"{address} port {port}"


def _render_order(plan: Plan) -> list[Block]:
    phases = [
        f"{_describe_wave(wave, index == 0)}: {format_names(wave['nodes'], MAX_CELL_LENGTH)}"
        for index, wave in enumerate(plan.waves)
    ]
    if not phases:
        return []
    if plan.canary:
        phases.insert(0, f"first {plan.canary} alone, to test that it reaches the existing Pods")
    entries = tuple((build_paragraph(phase, indent=2),) for phase in phases)
    return [Block(build_paragraph(Segment("Order:", "title")), entries=entries, complete=True)]


def _describe_wave(wave: WaveData, is_first: bool) -> str:
    pace = "one at a time" if wave["at_once"] == 1 else f"up to {wave['at_once']} at a time"
    if wave["title"] == CONTROL_PLANE_WAVE:
        return f"control plane, {pace}"
    if wave["title"] not in (WORKER_WAVE, DELAYED_WORKER_WAVE):
        return f"{'' if is_first else 'then '}{wave['title']}, {pace}"
    if is_first:
        return f"workers, {pace}"
    if wave["title"] != DELAYED_WORKER_WAVE:
        return f"meanwhile workers, {pace}"
    if wave["at_once"] == 1:
        return f"then workers, {pace}"
    return f"workers, {pace}, after the first control-plane node"


def _render_step_names(nodes: Sequence[NodePlan]) -> list[Block]:
    """Render one line for each sequence of steps that changes nodes."""
    names_by_steps: dict[str, list[str]] = {}
    for node in nodes:
        if node.changes_node:
            steps = ", ".join(step.name for step in node.steps)
            names_by_steps.setdefault(steps, []).append(node.name)
    blocks = []
    for steps, names in names_by_steps.items():
        title = "Steps: "
        if len(names) < len(nodes):
            title = f"Steps for {format_names(names, MAX_CELL_LENGTH)}: "
        blocks.append(build_text_block(Segment(title, "title"), steps, joined=True))
    return blocks


def _render_section(
    title: str, nodes: Sequence[NodePlan], render_node: Callable[[NodePlan], list[Paragraph]]
) -> list[Block]:
    """Nodes with the same lines are listed together, so that the lines appear once."""
    lines = {node.name: rendered for node in nodes if (rendered := render_node(node))}
    if not lines:
        return []

    def describe(name: str) -> tuple[str, str]:
        return name, strip_styles(line.segments for line in lines[name])

    entries = tuple(
        (build_paragraph(Segment(f"{label}:", "title"), indent=2), *lines[names[0]])
        for label, names in group_by_cause(lines, describe, MAX_CELL_LENGTH)
    )
    heading = build_paragraph(Segment(title, "title"))
    return [Block(heading, entries=entries, noun="groups of nodes")]


def _render_causes(node: NodePlan) -> list[Paragraph]:
    """Render why an existing node is in the plan. A new node needs no explanation."""
    if _get_action(node) == WAITING:
        return _render_steps(node)
    for_new_node = (StepName.PREPARE,) if node.was_prepared else ()
    explained = STEPS_WITH_OWN_REASON if node.is_deployed else for_new_node
    lines = _render_steps(node, explained)
    if node.blocker or not node.is_registered:
        return lines
    return lines + _render_changes(node)


def _render_steps(node: NodePlan, shown: Container[StepName] = tuple(StepName)) -> list[Paragraph]:
    """Render a node's steps, grouped by reason, followed by its health problems."""
    lines = []
    if node.blocker:
        lines.append(build_paragraph(Segment("REFUSED: ", "bad"), Hint(node.blocker), indent=4))
    steps_by_reason: dict[str, list[PlannedStep]] = {}
    for step in node.steps:
        if step.name in shown:
            steps_by_reason.setdefault(str(step.reason), []).append(step)
    for steps in steps_by_reason.values():
        names = ", ".join(step.name for step in steps)
        lines.append(build_paragraph(f"{names}: ", steps[0].reason, indent=4))
    for problem in node.problems:
        lines.append(build_paragraph(Segment("problem: ", "warn"), Hint(problem), indent=4))
    if node.hint:
        lines.append(build_paragraph("if this persists: ", node.hint, indent=4))
    return lines


def _render_changes(node: NodePlan) -> list[Paragraph]:
    return [build_paragraph(_render_change(change), indent=4) for change in node.changes]


def _render_change(change: Change) -> Segment:
    if change.found is None:
        return Segment(f"+ {change.path} = {change.wanted!r}", "add")
    if change.wanted is None:
        return Segment(f"- {change.path} = {change.found!r}", "remove")
    return Segment(f"~ {change.path}: {change.found!r} -> {change.wanted!r}", "change")


def _render_proxy_reloads(plan: Plan) -> list[Block]:
    """Announce the reloads that the nodes' steps cause. Pending work is shown elsewhere."""
    work = plan.deferred_work
    names = {*plan.api_proxies} - {*work.get(UPDATE_PROXIES, ()), *work.get(RESTART_PROXIES, ())}
    if not names:
        return []
    text = f"Outdated API proxies are then reloaded, on up to {format_count(len(names), 'node')}."
    return [Block(build_paragraph(text), joined=True)]


def _render_adjustments(
    nodes: Sequence[NodePlan], cordoned: Container[object], verbose: bool
) -> list[Block]:
    """The ``cordoned`` nodes keep an operator's cordon."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        for line in _describe_adjustments(node.adjustments, node.name in cordoned, verbose):
            names.setdefault(line, []).append(node.name)
    return _render_list("Changes to MetalK8s's deployment:", names, joined=not verbose)


def _describe_adjustments(
    adjustments: Adjustments, stays_cordoned: bool, verbose: bool
) -> list[str]:
    lines = []
    when = "in a run after the uncordon" if stays_cordoned else "at the end"
    uncordons = adjustments.skipped_uncordon
    if verbose:
        lines += [f'skip the state "{state}"' for state in adjustments.skipped + uncordons]
        lines += [
            f'skip the state "{state}", and {_SPREAD_DNS} {when}' for state in adjustments.deferred
        ]
    else:
        if adjustments.skipped:
            lines.append("do not kill the controller managers")
        if adjustments.deferred:
            lines.append(f"{_SPREAD_DNS}, {when}")
        if uncordons:
            lines.append(
                "keep the cordon" if stays_cordoned else "uncordon only after the verification"
            )
    if adjustments.etcd_join == EtcdJoin.LEARNER:
        lines.append("join etcd as a learner, which votes once it has caught up")
    return lines


def _render_deferred_work(plan: Plan) -> list[Block]:
    names = {
        DEFERRED_WORK_DESCRIPTIONS.get(kind, kind): names
        for kind, names in plan.deferred_work.items()
        # A warning announces these restarts, with their reasons.
        if kind != RESTART_PROXIES
    }
    return _render_list("Left over from an earlier run:", names)


def _render_list(
    title: str, names_by_line: Mapping[str, Sequence[str]], joined: bool = False
) -> list[Block]:
    entries = tuple(
        (build_paragraph(f"{line}: {format_names(names, MAX_CELL_LENGTH)}", indent=2),)
        for line, names in names_by_line.items()
    )
    heading = build_paragraph(Segment(title, "title"))
    return [Block(heading, entries=entries, noun="changes", joined=joined)] if entries else []


def _render_summary(plan: Plan) -> Block:
    segments: list[Segment] = []
    for action, label in SUMMARY_LABELS.items():
        if count := _format_node_count(plan, action):
            segments += [Segment(", "), Segment(f"{count} {label}", STYLES[action])]
        elif action in (ADDED, CHANGED):
            segments += [Segment(", "), Segment(f"0 {label}")]
    return build_text_block(Segment("Plan: ", "title"), *segments[1:])


def _format_node_count(plan: Plan, action: str) -> str:
    """Count the nodes with this action, as in "1 control-plane node and 2 workers"."""
    if action == UNCHANGED:
        return str(len(plan.unchanged))
    return " and ".join(
        format_count(count, noun)
        for noun, nodes in (("control-plane node", plan.control_plane), ("worker", plan.workers))
        if (count := sum(_get_action(node) == action for node in nodes))
    )

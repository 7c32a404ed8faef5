"""Render the plan of an expansion for the terminal.

By default, a plan says on one screen what will happen, in which order, and what is risky. With
``verbose``, it also has the reason for every step and every field of each new Node.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from metalk8s_expand.cluster.nodes.spec import SshSpec
from metalk8s_expand.deployments.interface.traits import (
    CLEAN_UP_LEARNER,
    RECHECK_DAEMON_SETS,
    RESTART_COREDNS,
    UNLIST_MASTER,
    VERIFY_DAEMON_SETS,
    AdjustmentsData,
    EtcdJoin,
)
from metalk8s_expand.operations.expansion.planning.plan import (
    CONTROL_PLANE_WAVE,
    DELAYED_WORKER_WAVE,
    WORKER_WAVE,
    ChangeData,
    NodePlanData,
    PlanData,
    PreviewData,
    WaveData,
)
from metalk8s_expand.operations.preflight.render import render_preflight
from metalk8s_expand.platform.console.formatting import format_count, format_names
from metalk8s_expand.platform.console.markers import (
    ADDED,
    CHANGED,
    REFUSED,
    STYLES,
    SYMBOLS,
    UNCHANGED,
    WAITING,
)
from metalk8s_expand.platform.console.messages import (
    format_group_label,
    group_by_cause,
    group_rows,
    render_error,
    render_warnings,
)
from metalk8s_expand.platform.console.text import (
    MAX_CELL_LENGTH,
    Block,
    Paragraph,
    Row,
    Segment,
    build_paragraph,
    build_text_block,
    strip_styles,
)
from metalk8s_expand.platform.errors import PreflightError
from metalk8s_expand.platform.messages import Command, load_hint, load_problems
from metalk8s_expand.runs.plans import RESTART_PROXIES, UPDATE_PROXIES
from metalk8s_expand.runs.reports.render import render_losses
from metalk8s_expand.runs.steps import StepName

DEFERRED_WORK_DESCRIPTIONS = {
    CLEAN_UP_LEARNER: "promote the etcd learner if it is declared and caught up, or else remove it",
    VERIFY_DAEMON_SETS: "verify the DaemonSet Pods, and restart the controller managers if needed",
    RECHECK_DAEMON_SETS: "verify the DaemonSet Pods again",
    UPDATE_PROXIES: "update the API proxy",
    RESTART_COREDNS: "restart CoreDNS once",
    UNLIST_MASTER: "take the node out of the add-ons' lists of masters",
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


def render_adjustments(
    nodes: Sequence[NodePlanData],
    deferred_work: Mapping[str, Sequence[str]],
    cordoned: Container[object],
    verbose: bool,
) -> list[Block]:
    """Render two plan sections: changes to MetalK8s's deployment, and work left by earlier runs.

    Each line names the nodes that it affects. ``deferred_work`` has node names by kind of work,
    such as a restart of CoreDNS. The ``cordoned`` nodes keep an operator's cordon. An empty
    section is omitted.
    """
    nodes_by_adjustment: dict[str, list[str]] = {}
    for node in nodes:
        if adjustments := node.get("adjustments"):
            for description in _describe_adjustments(
                adjustments, node["node"] in cordoned, verbose
            ):
                nodes_by_adjustment.setdefault(description, []).append(node["node"])
    nodes_by_work = {
        DEFERRED_WORK_DESCRIPTIONS.get(kind, kind): list(names)
        for kind, names in deferred_work.items()
        # A warning announces these restarts, with their reasons.
        if kind != RESTART_PROXIES
    }
    blocks = []
    if nodes_by_adjustment:
        section = _render_list("Changes to MetalK8s's deployment:", nodes_by_adjustment)
        blocks.append(replace(section, joined=not verbose))
    if nodes_by_work:
        blocks.append(_render_list("Left over from an earlier run:", nodes_by_work))
    return blocks


def render_proxy_reloads(plan: PlanData) -> list[Block]:
    """Announce the reloads that the nodes' steps cause. Pending work is shown elsewhere."""
    work = plan.get("pending_work") or {}
    names = set(plan.get("api_proxies") or ())
    names.difference_update(work.get(UPDATE_PROXIES, ()), work.get(RESTART_PROXIES, ()))
    if not names:
        return []
    text = f"Outdated API proxies are then reloaded, on up to {format_count(len(names), 'node')}."
    return [Block(build_paragraph(text), joined=True)]


def _render_list(title: str, nodes_by_description: Mapping[str, list[str]]) -> Block:
    entries = tuple(
        (build_paragraph(f"{description}: {format_names(names, MAX_CELL_LENGTH)}", indent=2),)
        for description, names in nodes_by_description.items()
    )
    return Block(build_paragraph(Segment(title, "title")), entries=entries, noun="changes")


def _describe_adjustments(
    adjustments: AdjustmentsData, stays_cordoned: bool, verbose: bool
) -> list[str]:
    lines = []
    when = "in a run after the uncordon" if stays_cordoned else "at the end"
    uncordons = adjustments["skipped_uncordon"]
    if verbose:
        lines += [f'skip the state "{state}"' for state in adjustments["skipped"] + uncordons]
        lines += [f'run the state "{state}" once, {when}' for state in adjustments["deferred"]]
    else:
        if adjustments["skipped"]:
            lines.append("do not kill the controller managers")
        if adjustments["deferred"]:
            lines.append(f"restart CoreDNS only once, {when}")
        if uncordons:
            lines.append(
                "keep the cordon" if stays_cordoned else "uncordon only after the verification"
            )
    if adjustments["etcd_join"] == EtcdJoin.LEARNER:
        lines.append("join etcd as a learner, which votes once it has caught up")
    return lines


class _RowValues(NamedTuple):
    """The values that nodes must have in common to share a row in the printed plan's table."""

    profile: str | None
    action: str
    step_count: int
    is_prepared: bool


class _NodeDetails(NamedTuple):
    """One node's lines of text in a section of the printed plan, such as the list of steps."""

    name: str
    # The same lines without styles, by which nodes are grouped.
    text: str
    lines: list[Paragraph]


def render_plan(
    plan: PreviewData, command: Command | None = None, verbose: bool = False
) -> list[Block]:
    """Render the result of ``plan``, or of a dry run of ``expand``.

    An error that would stop the run comes first, because it may explain the nodes' problems. The
    ``command`` that applies the plan comes last.
    """
    error = plan.get("refusal")
    blocks = render_refusal(plan, "expand")
    blocks += render_confirmation(plan, verbose)

    notes = []
    if plan.get("dry_run"):
        notes.append("Dry run: nothing was changed.")
    if plan["waves"] and not verbose:
        notes.append(VERBOSE_NOTE)
    if notes:
        blocks.append(build_text_block(" ".join(notes), joined=True))
    if (plan["waves"] or plan.get("pending_work")) and command and not error:
        blocks.append(build_text_block(Segment("To apply it: ", "title"), command, joined=True))
    return _keep_all_entries(blocks) if verbose else blocks


def render_refusal(plan: PreviewData, function: str) -> list[Block]:
    """Render the error that would stop a run, without the problems that the preflight lists."""
    error = plan.get("refusal")
    if not error:
        return []
    if "preflight" in plan and error["code"] in ("hosts-unreachable", PreflightError.code):
        error = {**error, "problems": []}
    return render_error(error, f"{function} would fail (exit code {error['retcode']})")


def render_confirmation(plan: PreviewData, verbose: bool = False) -> list[Block]:
    """Render a plan's nodes, steps and warnings, as shown before the operator confirms a run.

    Unlike ``render_plan``, this omits the command that runs the plan, and any error that blocks it.
    """
    nodes = [*plan["control_plane"], *plan["workers"]]
    nodes.sort(key=lambda node: ACTION_ORDER.index(get_action(node)))
    blocks = [_render_table(plan, nodes)]
    if verbose:
        blocks += _render_order(plan)
        blocks += _render_section("Steps, with their reasons:", nodes, _render_steps)
        blocks += _render_section("Differences:", nodes, _render_changes)
    else:
        blocks += _render_section("Why:", nodes, _render_causes)
        blocks += _render_order(plan)
        blocks += _render_step_names(nodes)
    blocks += render_proxy_reloads(plan)
    cordoned = {
        each["node"] for each in plan.get("warning_details", ()) if each["code"] == "node-cordoned"
    }
    blocks += render_adjustments(nodes, plan.get("pending_work") or {}, cordoned, verbose)
    if checks := plan.get("pending_checks"):
        title = Segment("To check again: ", "title")
        blocks.append(build_text_block(title, format_names(checks), joined=True))
    warnings = load_problems(plan.get("warnings") or (), plan.get("warning_details"))
    blocks += render_warnings(warnings)
    blocks += render_losses(plan.get("accepted_losses", ()))
    summary = _render_summary(plan)
    if "preflight" in plan:
        preflight = render_preflight(plan["preflight"])
        blocks += preflight
        summary = replace(summary, joined=len(preflight) == 1)
    blocks.append(summary)
    return _keep_all_entries(blocks) if verbose else blocks


def _keep_all_entries(blocks: Sequence[Block]) -> list[Block]:
    return [replace(block, complete=True) for block in blocks]


def get_action(node: NodePlanData) -> str:
    """Return what the plan does with a node: add it, change it, reject it or wait for it."""
    if node["refused"]:
        return REFUSED
    if {step["name"] for step in node["steps"]} == {StepName.VERIFY}:
        return WAITING
    return CHANGED if node["deployed"] else ADDED


def _render_table(plan: PlanData, nodes: Sequence[NodePlanData]) -> Block:
    """Render the table of nodes, or one sentence if no node needs anything."""
    if nodes:
        return Block(header=TABLE_HEADER, rows=_build_rows(nodes, plan["unchanged"]), noun="rows")
    if plan.get("pending_work") or plan.get("pending_checks"):
        return build_text_block("Every declared node matches its declaration.")
    if not plan["unchanged"]:
        return build_text_block("Nothing to do: no nodes are declared.")
    return build_text_block("Nothing to do: every declared node matches its declaration.")


def _build_rows(nodes: Sequence[NodePlanData], unchanged: Sequence[str]) -> tuple[Row, ...]:
    """Return one row per node. In a large plan, similar nodes share a row."""
    rows: list[Row] = []
    for label, group in group_rows(nodes, lambda node: (node["node"], _get_row_values(node))):
        profile, action, step_count, is_prepared = _get_row_values(group[0])
        addresses = [_format_address(node) for node in group]
        address_cell = format_names(addresses, MAX_ADDRESS_COLUMN_WIDTH)
        remark = " (prepared)" if is_prepared else ""
        action_cell = Segment(f"{SYMBOLS[action]} {action}{remark}", STYLES[action])
        rows.append((label, profile or "", address_cell, action_cell, str(step_count)))
    if unchanged:
        label = format_group_label(unchanged, MAX_CELL_LENGTH, "")
        rows.append((label, "", "", f"{SYMBOLS[UNCHANGED]} {UNCHANGED}", "0"))
    return tuple(rows)


def _get_row_values(node: NodePlanData) -> _RowValues:
    return _RowValues(
        node["profile"], get_action(node), len(node["steps"]), bool(node.get("prepared"))
    )


def _format_address(node: NodePlanData) -> str:
    # Show any unusual SSH port, because YAML may have parsed it differently than intended.
    port = node["ssh"]["port"]
    if port == SshSpec.port:
        return node["address"]
    return f"{node['address']} port {port}"


def _render_order(plan: PlanData) -> list[Block]:
    """Render which nodes are changed when, and how many at a time."""
    if not plan["waves"]:
        return []
    phases = []
    if plan.get("canary"):
        phases.append(f"first {plan['canary']} alone, to test that it reaches the existing Pods")
    for index, wave in enumerate(plan["waves"]):
        names = format_names(wave["nodes"], MAX_CELL_LENGTH)
        phases.append(f"{_describe_wave(wave, is_first=index == 0)}: {names}")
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


def _render_step_names(nodes: Sequence[NodePlanData]) -> list[Block]:
    """Render one line for each sequence of steps that changes nodes."""
    names_by_steps: dict[str, list[str]] = {}
    for node in nodes:
        if get_action(node) in (ADDED, CHANGED):
            steps = ", ".join(step["name"] for step in node["steps"])
            names_by_steps.setdefault(steps, []).append(node["node"])
    blocks = []
    for steps, names in names_by_steps.items():
        title = "Steps: "
        if len(names) < len(nodes):
            title = f"Steps for {format_names(names, MAX_CELL_LENGTH)}: "
        blocks.append(build_text_block(Segment(title, "title"), steps, joined=True))
    return blocks


def _render_section(
    title: str,
    nodes: Sequence[NodePlanData],
    render_node: Callable[[NodePlanData], list[Paragraph]],
) -> list[Block]:
    """Render a titled section of the plan, with the lines from ``render_node`` for each node.

    Nodes with the same lines are listed together, so that the lines appear once. The result is
    empty if no node has any lines.
    """
    all_details = []
    for node in nodes:
        if lines := render_node(node):
            text = strip_styles(line.segments for line in lines)
            all_details.append(_NodeDetails(node["node"], text, lines))
    if not all_details:
        return []

    groups = group_by_cause(
        all_details, lambda details: (details.name, details.text), MAX_CELL_LENGTH
    )
    entries = []
    for label, group in groups:
        heading = build_paragraph(Segment(f"{label}:", "title"), indent=2)
        entries.append((heading, *group[0].lines))
    heading = build_paragraph(Segment(title, "title"))
    return [Block(heading, entries=tuple(entries), noun="groups of nodes")]


def _render_causes(node: NodePlanData) -> list[Paragraph]:
    """Render why an existing node is in the plan. A new node needs no explanation."""
    if get_action(node) == WAITING:
        return _render_steps(node)
    for_new_node = (StepName.PREPARE,) if node["prepared_before"] else ()
    explained = STEPS_WITH_OWN_REASON if node["deployed"] else for_new_node
    steps = [step for step in node["steps"] if step["name"] in explained]
    lines = _render_steps({**node, "steps": steps})
    if node["refused"] or not node["registered"]:
        return lines
    return lines + _render_changes(node)


def _render_steps(node: NodePlanData) -> list[Paragraph]:
    """Render a node's steps, grouped by reason, followed by its health problems."""
    load = partial(load_hint, commands=node.get("commands"))
    lines = []
    if node["refused"]:
        lines.append(build_paragraph(Segment("REFUSED: ", "bad"), load(node["refused"]), indent=4))
    steps_by_reason: dict[str, list[str]] = {}
    for step in node["steps"]:
        steps_by_reason.setdefault(step["reason"], []).append(step["name"])
    for reason, step_names in steps_by_reason.items():
        lines.append(build_paragraph(f"{', '.join(step_names)}: ", load(reason), indent=4))
    for problem in node["problems"]:
        lines.append(build_paragraph(Segment("problem: ", "warn"), load(problem), indent=4))
    if node.get("remedy"):
        lines.append(build_paragraph("if this persists: ", load(node["remedy"]), indent=4))
    return lines


def _render_changes(node: NodePlanData) -> list[Paragraph]:
    return [build_paragraph(_render_change(change), indent=4) for change in node["changes"]]


def _render_change(change: ChangeData) -> Segment:
    """Render a field that is added (``+``), removed (``-``) or modified (``~``)."""
    path = change["path"]
    actual = change["found"]
    desired = change["wanted"]
    if actual is None:
        return Segment(f"+ {path} = {desired!r}", "add")
    if desired is None:
        return Segment(f"- {path} = {actual!r}", "remove")
    return Segment(f"~ {path}: {actual!r} -> {desired!r}", "change")


def _render_summary(plan: PlanData) -> Block:
    """Render the last line, which counts the nodes by action."""
    segments: list[Segment] = []
    for action, label in SUMMARY_LABELS.items():
        count = _format_node_count(plan, action)
        if count:
            segment = Segment(f"{count} {label}", STYLES[action])
        elif action in (ADDED, CHANGED):
            segment = Segment(f"0 {label}", "")
        else:
            continue
        if segments:
            segments.append(Segment(", "))
        segments.append(segment)
    return build_text_block(Segment("Plan: ", "title"), *segments)


def _format_node_count(plan: PlanData, action: str) -> str | None:
    """Count the nodes with this action, as in "1 control-plane node and 2 workers"."""
    if action == UNCHANGED:
        return str(len(plan["unchanged"]))
    counts = []
    for noun, nodes in (("control-plane node", plan["control_plane"]), ("worker", plan["workers"])):
        count = sum(get_action(node) == action for node in nodes)
        if count:
            counts.append(format_count(count, noun))
    return " and ".join(counts) or None

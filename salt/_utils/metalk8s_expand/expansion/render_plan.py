"""Render the plan of an expansion."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.console.error_text import render_error
from metalk8s_expand.console.formatting import format_count
from metalk8s_expand.console.grouping import (
    format_group_label,
    group_by_cause,
    group_rows,
    render_warnings,
)
from metalk8s_expand.console.markers import (
    ADDED,
    CHANGED,
    REFUSED,
    SIGNS,
    STYLES,
    UNCHANGED,
    WAITING,
)
from metalk8s_expand.console.names import format_names
from metalk8s_expand.console.text import (
    SHORT,
    Block,
    Paragraph,
    Row,
    Segment,
    build_paragraph,
    build_text_block,
    strip_styles,
)
from metalk8s_expand.expansion.adjustments.render import render_adjustments
from metalk8s_expand.expansion.step_reasons import NEVER_DEPLOYED, NO_NODE
from metalk8s_expand.hints import format_command
from metalk8s_expand.nodes.spec import SshSpec
from metalk8s_expand.preflight.render import render_preflight
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH
from metalk8s_expand.runs.steps import StepName

Object = Mapping[str, Any]

# The order of the nodes: what is refused first, what stays last.
ORDER = (REFUSED, WAITING, CHANGED, ADDED)
SUMMARY = {
    ADDED: "to add", CHANGED: "to change", UNCHANGED: "unchanged", WAITING: "to wait for",
    REFUSED: "refused",
}  # fmt: skip
HEADER = ("node", "profile", "address", "action", "steps")


def render_plan(data: Object) -> list[Block]:
    """Return the document for the result of ``plan`` or of a dry run of ``expand``.

    The refusal of the run comes first: it may explain the problems of the nodes.
    """
    blocks: list[Block] = []
    if data.get("refusal"):
        code = data["refusal"]["retcode"]
        blocks += render_error(data["refusal"], f"expand would be refused (exit code {code})")
    blocks += render_confirmation(data)
    if data.get("dry_run"):
        verdict = "would be refused, as above" if data["refusal"] else "would start"
        blocks.append(
            build_text_block(f"Nothing was changed: this was a dry run. The run itself {verdict}.")
        )
    elif data["waves"] and not data.get("refusal"):
        command = format_command("expand", plan=data["digest"][:SHORT_DIGEST_LENGTH])
        blocks.append(Block(build_paragraph("To run exactly this plan: ", command), joined=True))
    return blocks


def render_confirmation(data: Object) -> list[Block]:
    """Return the document of a plan without what to do next, as an operator confirms it."""
    nodes = [*data["control_plane"], *data["workers"]]
    nodes.sort(key=lambda node: ORDER.index(get_action(node)))
    if nodes:
        blocks = [Block(header=HEADER, rows=_rows(nodes, data["unchanged"]), noun="rows")]
    elif data.get("pending_work"):
        blocks = [build_text_block("Every declared node matches its declaration.")]
    else:
        blocks = [build_text_block("Nothing to do: every declared node matches its declaration.")]
    if data["waves"]:
        order = []
        if data.get("canary"):
            order.append(f"first {data['canary']} alone, until it reaches the existing Pods")
        for wave in data["waves"]:
            pace = "one after another" if wave["at_once"] == 1 else f"{wave['at_once']} at a time"
            order.append(f"{wave['title']} {pace}: {format_names(wave['nodes'])}")
        blocks.append(build_text_block(Segment("Order: ", "title"), "; ".join(order)))
    for name, body in (("Steps, with their reasons:", _steps), ("Differences:", _differences)):
        # What is the same for several nodes is there once.
        said = [
            (node["node"], strip_styles(part.segments for part in lines), lines)
            for node in nodes
            if (lines := body(node))
        ]
        entries = tuple(
            (build_paragraph(Segment(f"{names}:", "title"), indent=2), *equal[0][2])
            for names, equal in group_by_cause(said, lambda item: item[:2], SHORT)
        )
        if entries:
            title = build_paragraph(Segment(name, "title"))
            blocks.append(Block(title, entries=entries, noun="groups of nodes"))
    blocks += render_adjustments(nodes, data.get("pending_work") or {})
    if "preflight" in data:
        blocks += render_preflight(data["preflight"])
    blocks += render_warnings(data.get("warnings") or ())
    blocks.append(build_text_block(Segment("Plan: ", "title"), *_summary(data)))
    return blocks


def _summary(plan: Object) -> list[Segment]:
    """Return the numbers of nodes to add, to change and so on, by kind."""
    parts: list[Segment] = []
    for action, words in SUMMARY.items():
        kinds = []
        for key, noun in (("control_plane", "control-plane node"), ("workers", "worker")):
            number = [get_action(node) for node in plan[key]].count(action)
            kinds += [format_count(number, noun)] if number else []
        if action == UNCHANGED:
            kinds = [str(len(plan["unchanged"]))]
        if kinds or action in (ADDED, CHANGED):
            text = f"{' and '.join(kinds) or 0} {words}"
            parts += [Segment(", "), Segment(text, STYLES[action] if kinds else "")]
    return parts[1:]


def get_action(node: Object) -> str:
    """Return what the plan does with a node: add, change or refuse it, or wait for it."""
    if node["refused"]:
        return REFUSED
    if {step["name"] for step in node["steps"]} == {StepName.VERIFY}:
        return WAITING
    reasons = {step["reason"] for step in node["steps"]}
    return ADDED if reasons & {NO_NODE, NEVER_DEPLOYED} else CHANGED


def _rows(nodes: Sequence[Object], unchanged: Sequence[str]) -> tuple[Row, ...]:
    """Return one row for each node, or for those with the same profile, action and steps."""

    def about(node: Object) -> tuple[str, tuple[Any, ...]]:
        return node["node"], (node["profile"], get_action(node), len(node["steps"]))

    rows: list[Row] = []
    for names, equal in group_rows(nodes, about):
        _, (profile, action, steps) = about(equal[0])
        places = []
        for node in equal:
            # YAML may have read another port than was written, so an unusual one is shown.
            port = node["ssh"]["port"]
            suffix = "" if port == SshSpec.port else f" port {port}"
            places.append(f"{node['address']}{suffix}")
        shown = Segment(f"{SIGNS[action]} {action}", STYLES[action])
        rows.append((names, profile, format_names(places, longest=60), shown, str(steps)))
    if unchanged:
        rows.append(
            (
                format_group_label(unchanged, SHORT, ""),
                "",
                "",
                f"{SIGNS[UNCHANGED]} {UNCHANGED}",
                "0",
            )
        )
    return tuple(rows)


def _steps(node: Object) -> list[Paragraph]:
    """Return the steps of a node with their reasons, and what was found on it."""
    lines = []
    if node["refused"]:
        lines.append(build_paragraph(Segment("REFUSED: ", "bad"), node["refused"], indent=4))
    reasons: dict[str, list[str]] = {}
    for step in node["steps"]:
        reasons.setdefault(step["reason"], []).append(step["name"])
    for reason, names in reasons.items():
        lines.append(build_paragraph(f"{', '.join(names)}: {reason}", indent=4))
    lines += [
        build_paragraph(Segment("found: ", "warn"), item, indent=6) for item in node["problems"]
    ]
    if node.get("remedy"):
        lines.append(build_paragraph("if it stays so: ", node["remedy"], indent=6))
    return lines


def _differences(node: Object) -> list[Paragraph]:
    """Return the differences of a node: ``+`` is added, ``-`` removed, ``~`` changed."""
    lines = []
    for change in node["changes"]:
        path, before, wanted = change["path"], change["found"], change["wanted"]
        line = Segment(f"~ {path}: {before!r} -> {wanted!r}", "change")
        if before is None:
            line = Segment(f"+ {path} = {wanted!r}", "add")
        elif wanted is None:
            line = Segment(f"- {path} = {before!r}", "remove")
        lines.append(build_paragraph(line, indent=4))
    return lines

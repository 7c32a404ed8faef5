"""Render the plan of a removal."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.console.formatting import format_count
from metalk8s_expand.console.grouping import render_warnings
from metalk8s_expand.console.text import (
    Block,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
)
from metalk8s_expand.runs.plans import SHORT_DIGEST_LENGTH
from metalk8s_expand.runs.reports.cluster_state import format_tolerance

Object = Mapping[str, Any]


def render_removal_plan(plan: Object) -> list[Block]:
    """Return the document of ``RemovalPlan.as_dict()``: refusals, guard, steps with reasons."""
    digest = plan["digest"][:SHORT_DIGEST_LENGTH]
    blocks = [build_text_block(Segment(f"Removal of {plan['node']}", "title"), f", plan {digest}")]
    if not plan["steps"] and not plan["refused"]:
        blocks.append(build_text_block("Nothing to do: the node does not exist.", joined=True))
    if plan["refused"]:
        entries = [
            (build_paragraph(Segment("REFUSED: ", "bad"), reason),) for reason in plan["refused"]
        ]
        blocks.append(Block(entries=tuple(entries), noun="reasons"))
    if plan.get("next_command"):
        title = Segment("To accept the consequences:", "title")
        blocks.append(build_text_block(title, f" {plan['next_command']}"))
    if guard := plan["guard"]:
        # The refusals of the plan contain the problems of the guard.
        verdict = Segment("agrees", "good") if guard["agrees"] else Segment("refuses", "bad")
        lines = ["etcd: the node has no member, so its tolerance does not change"]
        if etcd := guard["etcd"]:
            lines = [f"etcd {when}: {format_tolerance(etcd[when])}" for when in ("before", "after")]
        rows = tuple((build_paragraph(line, indent=2),) for line in lines)
        blocks.append(Block(build_paragraph("The guard ", verdict, "."), entries=rows))
    if plan["steps"]:
        steps = tuple((step["name"], step["reason"]) for step in plan["steps"])
        blocks.append(Block(header=("step", "reason"), rows=steps, noun="steps"))
    blocked_pods = plan.get("blocked_pods") or ()
    if blocked_pods:
        heading = build_paragraph(Segment("The drain would wait for these Pods:", "warn"))
        pods = [f"{pod['pod']}: {pod['detail']}; {pod['hint']}" for pod in blocked_pods]
        blocks.append(build_list_block(heading, pods, "Pods"))
    blocks += render_warnings(plan.get("warnings") or ())
    if plan["steps"]:
        summary = "1 node to remove"
        if blocked_pods:
            summary += f", unless {format_count(len(blocked_pods), 'Pod')} cannot leave in time"
        blocks.append(build_text_block(Segment("Plan: ", "title"), summary))
    return blocks

"""Render the plan of a preparation for the terminal."""

from __future__ import annotations

from collections.abc import Sequence

from metalk8s_expand.operations.expansion.planning.render import render_refusal
from metalk8s_expand.operations.expansion.planning.schema import NodePlanData, PreviewData
from metalk8s_expand.operations.preflight.render import render_preflight
from metalk8s_expand.platform.console.formatting import format_count
from metalk8s_expand.platform.console.messages import group_rows, render_warnings
from metalk8s_expand.platform.console.text import Block, Segment, build_text_block
from metalk8s_expand.platform.messages import Command, load_hint, load_problems, to_problem

TABLE_HEADER = ("host", "roles", "version", "reason")


def render_plan(plan: PreviewData, apply_command: Command | None) -> list[Block]:
    """Render a dry run, or, without a command that applies it, the plan for the prompt."""
    if apply_command is None:
        return _render_hosts(plan)
    error = plan.get("refusal")
    blocks = render_refusal(plan, "prepare") + _render_hosts(plan)
    blocks.append(build_text_block("Dry run: nothing was changed.", joined=True))
    if plan["waves"] and not error:
        blocks.append(
            build_text_block(Segment("To apply it: ", "title"), apply_command, joined=True)
        )
    return blocks


def _render_hosts(plan: PreviewData) -> list[Block]:
    nodes = [*plan["control_plane"], *plan["workers"]]
    if not nodes:
        return [build_text_block("Nothing to do: every selected host is prepared or deployed.")]
    hosts = [node for node in nodes if node["steps"]]
    blockers = [
        to_problem(load_hint(node["refused"], node["commands"]))
        for node in nodes
        if node["refused"]
    ]
    blocks = []
    summary = f"{format_count(len(hosts), 'host')} to prepare"
    if hosts:
        blocks.append(_render_table(hosts))
        # If all hosts are refused, the error lists them.
        blocks += render_warnings(blockers, Segment("REFUSED: ", "bad"))
        summary += f" (up to {plan['waves'][0]['at_once']} at a time)"
    blocks += render_warnings(load_problems(plan["warnings"], plan["warning_details"]))
    if "preflight" in plan and plan["preflight"]["hosts"]:
        blocks += render_preflight(plan["preflight"])
    summary += f", {len(plan['unchanged'])} unchanged"
    if blockers:
        summary += f", {len(blockers)} refused"
    summary += ". The cluster does not change."
    return [*blocks, build_text_block(Segment("Plan: ", "title"), summary)]


def _render_table(hosts: Sequence[NodePlanData]) -> Block:
    def describe(host: NodePlanData) -> tuple[str, str, str]:
        return ", ".join(host["roles"]), host["version"], host["steps"][-1]["reason"]

    groups = group_rows(hosts, lambda host: (host["node"], describe(host)))
    rows = tuple((label, *describe(group[0])) for label, group in groups)
    return Block(header=TABLE_HEADER, rows=rows, noun="rows")

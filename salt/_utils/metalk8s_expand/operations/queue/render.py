"""Render the result of ``metalk8s_expand.work``, which adds the queued nodes to the cluster."""

from __future__ import annotations

from metalk8s_expand.operations.queue.rules import format_requests
from metalk8s_expand.operations.queue.worker import WorkerResult
from metalk8s_expand.platform.console.grouping import build_message_block, render_warnings
from metalk8s_expand.platform.console.text import Block, build_text_block
from metalk8s_expand.platform.problems import load_problems
from metalk8s_expand.runs.reports.render import render_report


def render_requests(result: WorkerResult) -> list[Block]:
    """Render the report of the run that added queued nodes, and the requests that remain."""
    blocks = render_report(result["report"]) if result["report"] else []
    if result["skipped"]:
        texts = [f"{each['node']}: {each['message']}" for each in result["skipped"]]
        blocks += render_warnings(load_problems(texts, result["skipped"]))
    if result["locked"]:
        message = f"Another run is active, so the requests stay queued: {result['locked']}"
        blocks.append(build_text_block(message))
    if result["queue"]:
        names = [request["node"] for request in result["queue"]]
        blocks.append(build_message_block(format_requests(result["queue"]), "requests", names))
    return blocks or [build_text_block("No request is pending.")]

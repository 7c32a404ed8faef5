"""Render the result of the queue worker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.console.grouping import build_message_block
from metalk8s_expand.console.text import Block, build_text_block
from metalk8s_expand.expansion.queue.rules import format_requests
from metalk8s_expand.runs.reports.render import render_report


def render_requests(result: Mapping[str, Any]) -> list[Block]:
    """Return the document for the result of the worker: its expansion, and what remains."""
    blocks = render_report(result["report"]) if result["report"] else []
    if result["locked"]:
        blocks.append(
            build_text_block(f"Another run is active, the requests stay: {result['locked']}")
        )
    if result["queue"]:
        names = [row["node"] for row in result["queue"]]
        blocks.append(build_message_block(format_requests(result["queue"]), "requests", names))
    return blocks or [build_text_block("No request is pending.")]

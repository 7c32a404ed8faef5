"""Render how a plan deviates from MetalK8s's deployment, and what earlier runs have left to do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from metalk8s_expand.console.names import format_names
from metalk8s_expand.console.text import Block, Segment, build_list_block, build_paragraph
from metalk8s_expand.expansion.adjustments.rules import (
    CLEAN_UP_LEARNER,
    LEARNER,
    RESTART_DNS,
    VERIFY_DAEMON_SETS,
)

PENDING_WORK = {
    CLEAN_UP_LEARNER: "promote the etcd learner if it has caught up, and remove it otherwise",
    VERIFY_DAEMON_SETS: "verify the DaemonSet Pods",
    RESTART_DNS: "restart CoreDNS once",
}


def render_adjustments(
    nodes: Sequence[Mapping[str, Any]], pending_work: Mapping[str, Sequence[str]]
) -> list[Block]:
    """Return the blocks for the nodes and the pending work of ``Plan.as_dict()``."""
    names_by_line: dict[str, list[str]] = {}
    for node in nodes:
        for line in _describe(node.get("adjustments") or {}):
            names_by_line.setdefault(line, []).append(node["node"])
    sections = {
        "Changes to MetalK8s's deployment:": names_by_line,
        "Left over from an earlier run:": {
            PENDING_WORK.get(kind, kind): list(names) for kind, names in pending_work.items()
        },
    }
    return [
        build_list_block(
            build_paragraph(Segment(title, "title")),
            [f"{line}: {format_names(names)}" for line, names in lines.items()],
            "changes",
        )
        for title, lines in sections.items()
        if lines
    ]


def _describe(adjustments: Mapping[str, Any]) -> list[str]:
    lines = [f'skip "{state}"' for state in adjustments.get("skipped", ())]
    lines += [f'run "{state}" once, at the end' for state in adjustments.get("deferred", ())]
    if adjustments.get("etcd_join") == LEARNER:
        lines.append("join etcd as a learner, and vote only after catching up")
    return lines

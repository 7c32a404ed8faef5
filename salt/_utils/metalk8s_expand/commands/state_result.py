"""Convert the JSON result of ``expand`` or ``add_node`` to the return value of a Salt state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.commands.boundary import StateResult, build_state
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.reports.render import render_report

# The other steps only run checks, so Salt should not report them as changes.
CHANGING_STEPS = {step.name for step in EXPANSION_STEPS if step.changes}
MAX_QUOTED_LENGTH = 2000


def build_state_result(name: str, returned: object) -> StateResult:
    data: Mapping[str, Any] = returned if isinstance(returned, Mapping) else {}
    if "error" in data and "nodes" not in data:
        error = data["error"]
        text = error.get("text") or error.get("message") if isinstance(error, Mapping) else error
        return {**build_state(name, False, str(text)), "error": error}
    if data.get("dry_run"):
        if data["refusal"]:
            return build_state(name, False, data["text"])
        steps = {each["node"]: each["steps"] for each in (*data["control_plane"], *data["workers"])}
        changes = _list_changes(steps.items(), data.get("pending_work"))
        result = False if data["retcode"] else None if changes else True
        return build_state(name, result, data["text"], changes)
    if "nodes" in data:
        is_ok = data.get("retcode") == 0
        done = [(each["name"], each["steps"]) for each in data["nodes"]]
        changes = _list_changes(done, data.get("planned_work") if is_ok else None)
        return build_state(name, is_ok, render_text(render_report(data)), changes)
    quoted = str(returned)[:MAX_QUOTED_LENGTH]
    return build_state(name, False, f"the runner returned no report: {quoted}")


def _list_changes(
    steps_by_node: Iterable[tuple[str, Any]], other_work: Mapping[str, list[str]] | None
) -> dict[str, list[str]]:
    changes: dict[str, list[str]] = {}
    for node, steps in steps_by_node:
        for step in steps:
            if step["name"] in CHANGING_STEPS:
                # A step may have made changes before it failed.
                label = step["name"] if step.get("ok", True) else f"{step['name']}: failed"
                changes.setdefault(node, []).append(label)
    for kind, nodes in (other_work or {}).items():
        for node in nodes:
            changes.setdefault(node, []).append(kind)
    return changes

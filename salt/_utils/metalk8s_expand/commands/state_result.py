"""Convert the result of an expansion to the return value of a Salt state.

A state calls the runner through Salt, so it only has the JSON form of that result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from metalk8s_expand.commands.boundary import FailedStateResult, StateResult
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS
from metalk8s_expand.platform.console.text import render_text
from metalk8s_expand.runs.reports.render import render_report

# The other steps only run checks, so Salt should not report them as changes.
CHANGING_STEPS = {step.name for step in EXPANSION_STEPS if step.changes}
MAX_QUOTED_RESULT_LENGTH = 2000


def build_state_result(name: str, runner_result: object) -> StateResult:
    """Convert what ``expand`` or ``add_node`` returned. Anything unexpected is a failure."""
    if isinstance(runner_result, Mapping):
        if "error" in runner_result and "nodes" not in runner_result:
            error = runner_result["error"]
            text = (
                error.get("text") or error.get("message") if isinstance(error, Mapping) else error
            )
            return FailedStateResult(**_build_failure(name, str(text)), error=error)
        if runner_result.get("dry_run"):
            return _convert_preview(name, runner_result)
        if "nodes" in runner_result:
            return _convert_report(name, runner_result)
    quoted = str(runner_result)[:MAX_QUOTED_RESULT_LENGTH]
    return _build_failure(name, f"the runner returned no report: {quoted}")


def _build_failure(name: str, comment: str) -> StateResult:
    return {"name": name, "result": False, "changes": {}, "comment": comment}


def _convert_preview(name: str, plan: Mapping[str, Any]) -> StateResult:
    comment = plan["text"]
    if plan["refusal"]:
        return _build_failure(name, comment)
    changes: dict[str, list[str]] = {}
    for node in (*plan["control_plane"], *plan["workers"]):
        for step in node["steps"]:
            if step["name"] in CHANGING_STEPS:
                changes.setdefault(node["node"], []).append(step["name"])
    _add_pending_work(changes, plan.get("pending_work") or {})
    result = None if changes else True
    if plan["retcode"]:
        result = False
    return {"name": name, "result": result, "changes": changes, "comment": comment}


def _add_pending_work(changes: dict[str, list[str]], work: Mapping[str, list[str]]) -> None:
    for kind, names in work.items():
        for node in names:
            changes.setdefault(node, []).append(kind)


def _convert_report(name: str, report: Mapping[str, Any]) -> StateResult:
    changes: dict[str, list[str]] = {}
    for node in report["nodes"]:
        for step in node["steps"]:
            if step["name"] not in CHANGING_STEPS:
                continue
            # A failed step is listed too, because it may have made changes before it failed.
            label = step["name"] if step.get("ok", True) else f"{step['name']}: failed"
            changes.setdefault(node["name"], []).append(label)
    if report.get("retcode") == 0:
        _add_pending_work(changes, report.get("planned_work") or {})
    return {
        "name": name,
        "result": report.get("retcode") == 0,
        "changes": changes,
        "comment": render_text(render_report(report)),
    }

"""Turn the report of an expansion into the return value of a Salt state."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from metalk8s_expand.console.text import render_text
from metalk8s_expand.expansion import render_plan
from metalk8s_expand.expansion.step_table import EXPANSION_STEPS
from metalk8s_expand.runs.reports.render import render_report

Object = Mapping[str, Any]

# The steps that change something; the other steps only check.
CHANGING_STEPS = {step.name for step in EXPANSION_STEPS if step.changes}

Changes = dict[str, list[str]]


def build_state_result(name: str, answer: object) -> dict[str, Any]:
    """Return the state's return for the result of ``expand`` or ``add_node``.

    Any other value is a failure. A dry run with planned changes and no refusal has the result None.
    """
    result: bool | None = False
    changes: Changes = {}
    comment = f"the runner returned no report: {str(answer)[:2000]}"
    data = answer if isinstance(answer, Mapping) else {}
    if "error" in data:
        error = data["error"]
        text = error.get("text") or error.get("message") if isinstance(error, Mapping) else error
        comment = str(text)
    elif data.get("dry_run"):
        comment = render_text(render_plan.render_plan(data))
        if not data["refusal"]:
            changes = _changes((*data["control_plane"], *data["workers"]), "node")
            result = None if changes else True
    elif "nodes" in data:
        changes = _changes(data["nodes"], "name")
        comment = render_text(render_report(data))
        result = data.get("retcode") == 0
    return {"name": name, "result": result, "changes": changes, "comment": comment}


def _changes(nodes: Iterable[Object], name: str) -> Changes:
    """Return the changing steps that are planned or ran, by node; ``name`` is the key of its name.

    Failed steps are included, because a step may have changed something before it failed.
    """
    changes: Changes = {}
    for node in nodes:
        for step in node["steps"]:
            if step["name"] in CHANGING_STEPS:
                failed = "" if step.get("ok", True) else ": failed"
                changes.setdefault(node[name], []).append(step["name"] + failed)
    return changes

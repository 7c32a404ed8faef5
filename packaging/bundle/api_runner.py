"""Placeholders for the runner's functions, for processes that lack the synced runner.

salt-api looks a function up in its own container before it passes the call to the master, and
MetalK8s does not mount the synced runners there. The installer adds this file to ``runner_dirs``.
Salt prefers a synced runner of the same name, so the master runs a placeholder only after a sync
has removed the extension.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

FUNCTIONS = (
    "add_node",
    "check_ssh",
    "declare",
    "expand",
    "health",
    "host_keys",
    "logs",
    "manifest",
    "plan",
    "preflight",
    "register",
    "remove_node",
    "report",
    "request",
    "status",
    "stop",
    "trees",
    "work",
)
RETCODE = 1

# Salt's loader provides it.
__context__: dict[str, Any]


def _describe_missing_runner(function: str) -> dict[str, Any]:
    """Return an error with the keys of ``ExpandError.as_dict``, which cannot be imported here."""
    message = f"{function}: a sync has removed metalk8s-expand from the master; nothing was changed"
    hint = f"on the bootstrap host, run {Path(__file__).parents[1] / 'install'}"
    code = "extension-not-synced"
    return {
        "type": "ExpandError",
        "code": code,
        "retcode": RETCODE,
        "retry": False,
        "cause": None,
        "message": message,
        "node": None,
        "hint": hint,
        "log": None,
        "job": None,
        "problems": [],
        "problem_details": [],
        "text": f"{message}\n  do next: {hint}",
    }


def _make_placeholder(function: str) -> Callable[..., dict[str, Any]]:
    def placeholder(*args: Any, **kwargs: Any) -> dict[str, Any]:
        """Report that the extension is not synced, and how to restore it."""
        __context__["retcode"] = RETCODE  # noqa: F821
        return {"retcode": RETCODE, "error": _describe_missing_runner(function)}

    return placeholder


globals().update({function: _make_placeholder(function) for function in FUNCTIONS})

"""Placeholders that let salt-api find the functions of the ``metalk8s_expand`` runner.

salt-api checks that a runner function exists in its container before it passes a call to the
master. The real runner is in the master's module cache, where ``saltutil.sync_all`` copies it, and
MetalK8s does not mount that cache in the salt-api container. The installer therefore adds the
directory of this file to ``runner_dirs``.

Salt prefers a synced runner of the same name, so the master runs a placeholder only after a sync
has removed the real runner. The placeholder then returns an error that says how to restore it.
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
    """Return the error that a placeholder reports when the master lacks the real runner.

    It has the same keys as the real runner's errors (see ``ExpandError.as_dict`` in the extension's
    library, which cannot be imported here).
    """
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
        """Fail with an error that says that the real runner is missing, and how to restore it."""
        __context__["retcode"] = RETCODE  # noqa: F821
        return {"retcode": RETCODE, "error": _describe_missing_runner(function)}

    return placeholder


globals().update({function: _make_placeholder(function) for function in FUNCTIONS})

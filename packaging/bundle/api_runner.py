"""Placeholders that let salt-api find the functions of the ``metalk8s_expand`` runner.

salt-api checks that a runner function exists in its container before it passes a call to the
master. The real runner is in the master's module cache, where ``saltutil.sync_all`` copies it, and
MetalK8s does not mount that cache in the salt-api container. The installer therefore adds the
directory of this file to ``runner_dirs``.

The master runs a placeholder only after a sync has removed or broken the real runner. It then
returns an error that says how to restore it. Salt 3006 prefers a synced runner to this file by
itself; for Salt 3002, see ``__virtual__``. This file must load on Python 3.6.
"""

# Python 3.6 lacks the newer forms of annotations.
# ruff: noqa: UP006, UP035

from pathlib import Path
from typing import Any, Callable, Dict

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
    "prepare",
    "reboot_node",
    "register",
    "remove_node",
    "replace_node",
    "report",
    "request",
    "status",
    "stop",
    "trees",
    "work",
)
RETCODE = 1
_INSTALLER = Path(__file__).parents[1] / "install"

# Salt's loader provides them.
__context__: Dict[str, Any]
__opts__: Dict[str, Any]


def __virtual__() -> Any:
    """Replace the placeholders with the functions of the synced runner, if there is one.

    Salt 3002 searches ``runner_dirs`` first, and keeps only one file of each name. Declining to
    load would therefore hide the synced runner too. Its code runs in this module instead, where
    Salt's loader has put ``__opts__`` and the other variables that a runner needs.
    """
    synced = Path(__opts__["extension_modules"], "runners", "metalk8s_expand.py")  # noqa: F821
    try:
        source = synced.read_bytes()
    except FileNotFoundError:
        return True
    namespace = globals()
    del namespace["__virtual__"]
    namespace["__file__"] = str(synced)
    try:
        exec(compile(source, str(synced), "exec"), namespace)
        outcome = namespace["__virtual__"]() if "__virtual__" in namespace else True
    except (ImportError, SyntaxError) as error:
        # A downgrade of MetalK8s syncs the runners and the library from different saltenvs.
        outcome = (False, error)
    if isinstance(outcome, tuple):
        # salt-run exits with 0 if a function is not available.
        _install_placeholders(f"the synced runner does not load: {outcome[1]}")
    return True


def _describe_missing_runner(function: str, cause: str) -> Dict[str, Any]:
    """Return the error that a placeholder reports when the master lacks the real runner.

    It has the same keys as the real runner's errors (see ``ExpandError.as_dict`` in the extension's
    library, which cannot be imported here).
    """
    message = f"{function}: {cause}; nothing was changed"
    hint = f"on the bootstrap host, run {_INSTALLER}"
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
        "commands": [str(_INSTALLER)],
        "job": None,
        "problems": [],
        "problem_details": [],
        "text": f"{message}\n  do next: {hint}",
    }


def _make_placeholder(function: str, cause: str) -> Callable[..., Dict[str, Any]]:
    def placeholder(*args: Any, **kwargs: Any) -> Dict[str, Any]:
        """Fail with an error that says that the real runner is missing, and how to restore it."""
        __context__["retcode"] = RETCODE  # noqa: F821
        return {"retcode": RETCODE, "error": _describe_missing_runner(function, cause)}

    # Salt 3002 refuses to call a function that has annotations.
    placeholder.__annotations__ = {}
    return placeholder


def _install_placeholders(cause: str) -> None:
    globals().update({function: _make_placeholder(function, cause) for function in FUNCTIONS})


_install_placeholders("a sync has removed metalk8s-expand from the master")

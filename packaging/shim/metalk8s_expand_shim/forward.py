"""Call a function of a real plugin in the child process, and give Salt its result."""

import os
import signal
from typing import Any, Dict, Mapping, Sequence, Tuple

import salt.exceptions

from metalk8s_expand.platform.salt.in_process.terminal import is_salt_run
from metalk8s_expand_shim import wire
from metalk8s_expand_shim.process import INTERPRETER, run_child
from metalk8s_expand_shim.server import PluginCall, Server

RETCODE = 1


def call_plugin(
    tree: str,
    plugin: str,
    function: str,
    args: Tuple[Any, ...],
    kwargs: Dict[str, Any],
    dunders: Mapping[str, Any],
) -> Any:
    """Return what the function returns, or raise what it raises.

    ``tree`` is the installed archive, and ``plugin`` a path such as ``_states/metalk8s_expand.py``.
    ``dunders`` are the thin plugin's globals. If the child process dies, the call fails in the way
    that Salt expects from this kind of plugin.
    """
    call = PluginCall(os.path.join(tree, "salt", plugin), function, args, kwargs, dunders)
    try:
        exit_code = run_child(tree, Server(call))
    except OSError as error:
        cause = f"cannot be started: {error.strerror}"
        commands = [f"{tree}/install"]
        hint = f"on the bootstrap host, run {commands[0]}"
    else:
        if call.outcome is not None:
            return _unpack_outcome(call.outcome, dunders)
        cause = _describe_exit(exit_code)
        commands = []
        hint = "check whether the master ran out of memory, then run the same command again"
    message = f"{function}: the extension's Python ({tree}/{INTERPRETER}) {cause}"
    return _fail(plugin, message, hint, commands, args[0] if args else kwargs.get("name"), dunders)


def _unpack_outcome(outcome: Mapping[str, Any], dunders: Mapping[str, Any]) -> Any:
    if "retcode" in outcome:
        dunders["__context__"]["retcode"] = outcome["retcode"]
    if outcome.get("interrupted"):
        raise KeyboardInterrupt
    if "error" in outcome:
        raise wire.rebuild_error(outcome["error"], salt.exceptions)
    return outcome["result"]


def _describe_exit(exit_code: int) -> str:
    if exit_code >= 0:
        return f"exited with {exit_code} before it had finished"
    try:
        name = signal.Signals(-exit_code).name
    except ValueError:
        name = f"signal {-exit_code}"
    return f"was killed by {name} before it had finished"


def _fail(
    plugin: str,
    message: str,
    hint: str,
    commands: Sequence[str],
    state_name: Any,
    dunders: Mapping[str, Any],
) -> Any:
    """Report that the child has died. The library cannot do that, since it ran in the child."""
    text = f"{message}\n  do next: {hint}"
    kind = plugin.partition("/")[0]
    if kind == "_states":
        return {"name": state_name, "result": False, "changes": {}, "comment": text}
    if kind == "_roster":
        raise salt.exceptions.SaltClientError(text)
    if kind != "_runners":
        raise salt.exceptions.CommandExecutionError(text)

    dunders["__context__"]["retcode"] = RETCODE
    opts = dunders["__opts__"]
    is_called_directly = str(opts.get("fun")).startswith("metalk8s_expand.")
    if is_salt_run(opts) and is_called_directly and not opts.get("output"):
        return {"retcode": RETCODE, "error": f"Error: {text}", "outputter": "metalk8s_expand"}
    code = "interpreter-died"
    # The keys of ``ExpandError.as_dict``.
    error = {
        "type": "ExpandError",
        "code": code,
        "retcode": RETCODE,
        "retry": False,
        "cause": None,
        "message": message,
        "node": None,
        "hint": hint,
        "log": None,
        "commands": list(commands),
        "job": None,
        "problems": [],
        "problem_details": [],
        "text": text,
    }
    return {"retcode": RETCODE, "error": error}

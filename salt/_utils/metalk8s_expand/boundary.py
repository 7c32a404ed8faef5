"""Boundary between Salt and the library: translate results and errors of plugins for Salt.

Salt reports a TypeError as "invalid arguments" and counts it as success. It reads a failure both
from the returned ``retcode`` (the exit code of salt-run) and from the context (the result of an
orchestration). Every public runner function passes through this module, so that both agree. A
result must not have the key ``data``: Salt would evaluate it as states.
"""

from __future__ import annotations

import functools
import gc
import inspect
import logging
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, ParamSpec, TypeVar

from salt.exceptions import SaltClientError, SaltException

from metalk8s_expand.console.error_text import render_error
from metalk8s_expand.console.salt_output import (
    build_printable_result,
    hide_logs_from_terminal,
    hide_resource_warnings,
    is_salt_run,
    uses_default_outputter,
)
from metalk8s_expand.errors import INTERNAL_HINT, ExpandError, InvalidField, SettingsError
from metalk8s_expand.parsing.suggestions import suggest

log = logging.getLogger(__name__)
R = TypeVar("R")


P = ParamSpec("P")
Context = Callable[[], MutableMapping[str, Any]]
Options = Callable[[], Mapping[str, Any]]

FUNCTION_PREFIX = "metalk8s_expand."


def runner_boundary(
    context: Context, options: Options = dict
) -> Callable[[Callable[P, R]], Callable[P, R | dict[str, Any]]]:
    """Return a decorator for public runner functions.

    ``context`` and ``options`` return the module's ``__context__`` and ``__opts__`` at each call.
    Use as ``@runner_boundary(lambda: __context__, lambda: __opts__)``: the loader sets the dunders
    only after it executed the module. The decorated function returns its own result or
    ``{"retcode": n, "error": {...}}``. In a terminal the error is text.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R | dict[str, Any]]:
        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R | dict[str, Any]:
            # The context keeps the retcode between the calls of one process.
            context()["retcode"] = 0
            opts = options()
            if is_salt_run(opts):
                # What this process has loaded stays until it ends. To look through it for garbage
                # takes as long as some twenty requests.
                gc.freeze()
                hide_resource_warnings()
            # Salt adds keywords about the caller.
            given: Any = {key: kwargs[key] for key in kwargs if not key.startswith("__")}
            result = _outcome(opts, function, *args, **given)
            code = result.get("retcode") if isinstance(result, Mapping) else None
            context()["retcode"] = code if isinstance(code, int) else 0
            if (
                prints_for_terminal(opts)
                and isinstance(result, dict)
                and isinstance(result.get("error"), dict)
            ):
                document = render_error(result["error"])
                return {**result, **build_printable_result(opts, "error", document)}
            return result

        signature = inspect.signature(function)
        parameters = list(signature.parameters.values())
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters):
            # Otherwise Salt itself would refuse an unknown keyword with its own exit code.
            parameters.append(inspect.Parameter("kwargs", inspect.Parameter.VAR_KEYWORD))
        wrapper.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        # Otherwise Salt would inspect the wrapped function.
        del wrapper.__wrapped__
        return wrapper

    return decorate


def prints_for_terminal(opts: Mapping[str, Any]) -> bool:
    """Return whether the output goes to a terminal, not as JSON or job return to a program."""
    return uses_default_outputter(opts) and is_called_by_operator(opts)


def is_called_by_operator(opts: Mapping[str, Any]) -> bool:
    """Return whether an operator has called a function of this project with ``salt-run``."""
    # ``fun`` is the command of the operator. It may be an orchestration, which reads the returns of
    # its runners.
    direct = str(opts.get("fun") or FUNCTION_PREFIX).startswith(FUNCTION_PREFIX)
    return is_salt_run(opts) and direct


def roster_boundary(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a roster's ``targets`` to raise only SaltClientError for expected errors.

    salt-ssh prints a SaltClientError as a message and any other error as a traceback. After an
    OSError Salt would continue without targets and connect to the name with default credentials.
    """

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except (ExpandError, OSError) as error:
            raise SaltClientError(str(error)) from error

    return wrapper


def state_boundary(function: Callable[..., Any]) -> Callable[..., dict[str, Any]]:
    """Turn a function that returns its changes into a state function.

    The changes are a mapping, a list, a sentence or empty. With test=True they describe the pending
    changes. An ExpandError is the failure of the state.
    """

    @functools.wraps(function)
    def wrapper(name: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        try:
            changes = function(name, *args, **kwargs)
        except ExpandError as error:
            log.error("%s: %s", function.__name__, error)
            return {"name": name, "changes": {}, "result": False, "comment": str(error)}
        testing = bool(function.__globals__.get("__opts__", {}).get("test"))
        if not changes:
            return {"name": name, "changes": {}, "result": True, "comment": "Nothing to change."}
        changes = dict(changes) if isinstance(changes, Mapping) else {"changes": changes}
        result, comment = (None, "This would change.") if testing else (True, "Changed.")
        return {"name": name, "changes": changes, "result": result, "comment": comment}

    return wrapper


def build_failure_result(error: ExpandError) -> dict[str, Any]:
    """Return the result of a runner function for this error."""
    return {"retcode": error.retcode, "error": error.as_dict()}


def _reject_typed_nulls(opts: Mapping[str, Any], name: str, signature: inspect.Signature) -> None:
    """Raise SettingsError for each argument that is null on the command line of ``salt-run``.

    ``jq`` prints ``null`` for a missing key. Salt turns it into None, which selects the default:
    ``plan=null`` would skip the digest check, and ``nodes=null`` would select every node. Programs
    pass None deliberately, so only the command line is checked.
    """
    if not is_salt_run(opts) or opts.get("fun") != FUNCTION_PREFIX + name:
        return
    from salt.utils.args import parse_input

    positional, named = parse_input(opts.get("arg") or [], condition=False)
    typed = {**dict(zip(signature.parameters, positional, strict=False)), **named}
    remedy = "give it a value, or omit it to use the default"
    problems = [
        InvalidField(key, None, "is null", remedy) for key, value in typed.items() if value is None
    ]
    if problems:
        hint = "if a script supplies the value, check that the command before this one succeeded"
        message = f"{name}: invalid arguments; nothing was changed"
        raise SettingsError(message, problems=problems, hint=hint)


def _outcome(
    opts: Mapping[str, Any], function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
) -> R | dict[str, Any]:
    name, signature = function.__name__, inspect.signature(function)
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        known = list(signature.parameters)
        problems = [
            InvalidField(key, key, "is an unknown argument", suggest(key, known))
            for key in kwargs
            if key not in known
        ]
        hint = f"show its arguments: salt-run -d metalk8s_expand.{name}"
        return build_failure_result(
            SettingsError(f"{name}: invalid arguments: {error}", problems=problems, hint=hint)
        )
    try:
        _reject_typed_nulls(opts, name, signature)
        return function(*args, **kwargs)
    except ExpandError as error:
        with hide_logs_from_terminal(opts):
            log.error("%s: %s", name, error)
        return build_failure_result(error)
    except SaltException as error:
        with hide_logs_from_terminal(opts):
            log.error("%s: %s", name, error, exc_info=True)
        return build_failure_result(
            ExpandError(
                f"{name}: Salt failed with {type(error).__name__}: {error}",
                hint="read the master's log",
            )
        )
    except Exception as error:
        log.exception("%s: unexpected %s", name, type(error).__name__)
        return build_failure_result(
            ExpandError(f"{name}: unexpected {type(error).__name__}: {error}", hint=INTERNAL_HINT)
        )

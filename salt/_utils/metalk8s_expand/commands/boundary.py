"""Translate the library's results and errors into what Salt expects from each kind of plugin.

Runners need the most care. Salt reports a runner's TypeError as "invalid arguments" and counts the
call as a success. Salt also detects failure in two ways: the ``retcode`` key of the result becomes
the exit code of salt-run, while ``__context__["retcode"]`` decides whether the call succeeded
inside an orchestration. Every public runner function goes through this module so that the two
values agree. A result must not contain the key ``data``, which Salt would interpret as state
results.

The TypeError is caught in ``low`` in salt/client/mixins.py, as of Salt 3008.3. For the exit code,
see https://github.com/saltstack/salt/issues/61173.
"""

from __future__ import annotations

import atexit
import functools
import gc
import inspect
import logging
import os
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any, ParamSpec, TypedDict, TypeVar

from salt.exceptions import CommandExecutionError, SaltClientError, SaltException

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.console.messages import render_error
from metalk8s_expand.platform.console.salt_output import (
    adapt_result,
    build_printable_result,
    hide_resource_warnings,
    uses_default_outputter,
)
from metalk8s_expand.platform.errors import (
    INTERNAL_HINT,
    ErrorData,
    ExpandError,
    InvalidField,
    SettingsError,
)
from metalk8s_expand.platform.salt_calls.runners import protect_events_from_forks
from metalk8s_expand.platform.salt_calls.terminal import (
    discard_unread_output,
    hide_logs_from_terminal,
    hide_routine_logs,
    is_salt_run,
)

log = logging.getLogger(__name__)

P = ParamSpec("P")
R = TypeVar("R")
ContextGetter = Callable[[], MutableMapping[str, Any]]
OptsGetter = Callable[[], Mapping[str, Any]]
# Receives the name of a function that has failed, its arguments and the error.
FailureHandler = Callable[[str, Mapping[str, object], ExpandError], None]

FUNCTION_PREFIX = "metalk8s_expand."
# The default that Salt sees in place of None. Reactors and ``module.run`` pass every default as an
# argument, which must not look like a value that the caller has lost.
OMITTED = "<default>"
# Young objects are collected far less often than by default. The older generations then need lower
# thresholds, or a long run would hardly ever collect them.
GC_THRESHOLDS = (50_000, 2, 2)
# The options of salt-run that accept any word as their value, by their keys in ``__opts__``.
FREE_TEXT_OPTIONS = {
    "output": "--out",
    "output_file": "--out-file",
    "log_file": "--log-file",
    "jid": "--jid",
    "state_output": "--state-output",
    "state_verbose": "--state-verbose",
    "profiling_path": "--profiling-path",
    "username": "--username",
}


class StateResult(TypedDict):
    """The return value that Salt expects from a state function."""

    name: str
    changes: dict[str, Any]
    # None means that the state would make changes (test=True).
    result: bool | None
    comment: str


class FailedStateResult(StateResult):
    """The return value of a failed state. Salt passes the additional key on to the caller."""

    error: ErrorData


def runner_boundary(
    get_context: ContextGetter,
    get_opts: OptsGetter = dict,
    read_only: bool = False,
    on_failure: FailureHandler | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R | dict[str, Any]]]:
    """Return a decorator that gives a runner function uniform error handling and exit codes.

    Use it as ``@runner_boundary(lambda: __context__, lambda: __opts__)``. The arguments are
    functions because Salt's loader injects the dunders only after it has executed the module.

    The decorated function returns its usual result, or ``{"retcode": n, "error": {...}}`` if it
    raises. In both cases, the exit code is also stored in ``__context__["retcode"]``. When an
    operator calls it with ``salt-run``, the error is rendered as text. For ``read_only``, see
    ``parse_call``.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R | dict[str, Any]]:
        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            # Clear the exit code of any earlier call in this process.
            get_context()["retcode"] = 0
            opts = get_opts()
            protect_events_from_forks()
            if is_salt_run(opts):
                hide_resource_warnings()
                discard_unread_output()
                _reduce_garbage_collection()
            if is_called_by_operator(opts):
                hide_routine_logs()
            caller_kwargs = drop_salt_kwargs(kwargs)
            result: Any = _call_runner_function(
                opts, function, read_only, on_failure, *args, **caller_kwargs
            )
            if isinstance(result, ExpandError):
                error, result = result, {"retcode": result.retcode, "error": result.as_dict()}
                if prints_for_terminal(opts):
                    result |= build_printable_result(opts, "error", render_error(error))
            retcode = result.get("retcode") if isinstance(result, Mapping) else None
            get_context()["retcode"] = retcode if isinstance(retcode, int) else 0
            if is_called_by_operator(opts) and not uses_default_outputter(opts):
                return adapt_result(result)
            return result

        wrapper.__signature__ = _build_open_signature(function)  # type: ignore[attr-defined]
        # Otherwise Salt would inspect the signature of the wrapped function.
        del wrapper.__wrapped__
        return wrapper

    return decorate


@functools.cache
def _reduce_garbage_collection() -> None:
    """Keep Python from scanning Salt's modules again and again. This affects the whole process."""
    # Many orchestrations run at once, so their memory matters more than their speed.
    os.register_at_fork(after_in_child=functools.partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(*GC_THRESHOLDS)
    # The collection at exit would take most of a second.
    atexit.register(gc.freeze)


def _build_open_signature(function: Callable[..., object]) -> inspect.Signature:
    """Return the function's signature, extended to accept any keyword argument.

    Otherwise Salt would reject an unknown keyword itself, with its own exit code.
    """
    signature = inspect.signature(function)
    parameters = [
        parameter.replace(default=OMITTED) if parameter.default is None else parameter
        for parameter in signature.parameters.values()
    ]
    if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters):
        parameters.append(inspect.Parameter("kwargs", inspect.Parameter.VAR_KEYWORD))
    return signature.replace(parameters=parameters)


def drop_salt_kwargs(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments without the job metadata that Salt adds (``__pub_jid``, …)."""
    return {key: value for key, value in kwargs.items() if not key.startswith("__")}


def prints_for_terminal(opts: Mapping[str, Any]) -> bool:
    return uses_default_outputter(opts) and is_called_by_operator(opts)


def is_called_by_operator(opts: Mapping[str, Any]) -> bool:
    """Return whether ``salt-run`` was started with one of our runner functions.

    This is False if an orchestration, a reactor or Salt's API called the runner function.
    """
    # ``fun`` is the function on the command line. If it is an orchestration, the orchestration
    # consumes the results of the runners that it calls.
    typed_function = str(opts.get("fun") or FUNCTION_PREFIX)
    return is_salt_run(opts) and typed_function.startswith(FUNCTION_PREFIX)


@contextmanager
def module_boundary() -> Iterator[None]:
    """Re-raise the library's errors as the exception that Salt expects from execution modules.

    This includes invalid input, because ``salt.cmd`` would treat a SaltInvocationError as a
    mistake in its own arguments, print its own usage, and count the call as a success.
    """
    try:
        yield
    except ExpandError as error:
        raise CommandExecutionError(str(error)) from error


def roster_boundary(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a roster's ``targets`` so that expected errors are raised as SaltClientError.

    salt-ssh prints a SaltClientError as a message and any other error as a traceback. After an
    OSError it would even carry on without targets, and connect to the name with default
    credentials.
    """

    @functools.wraps(function)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except (ExpandError, OSError) as error:
            raise SaltClientError(str(error)) from error

    return wrapper


def build_failed_state(name: str, error: ExpandError) -> FailedStateResult:
    return FailedStateResult(
        name=name, changes={}, result=False, comment=str(error), error=error.as_dict()
    )


def state_boundary(function: Callable[..., Any]) -> Callable[..., StateResult]:
    """Turn a function that returns its changes into a Salt state function.

    The function returns a mapping, a list or a message, or something empty if nothing changed.
    With test=True it returns the changes that it would make. An ExpandError fails the state.
    """

    @functools.wraps(function)
    def wrapper(name: str, *args: Any, **kwargs: Any) -> StateResult:
        try:
            changes = function(name, *args, **kwargs)
        except ExpandError as error:
            log.error("%s: %s", function.__name__, error)
            return build_failed_state(name, error)
        if not changes:
            return StateResult(name=name, changes={}, result=True, comment="Nothing to change.")
        changes = dict(changes) if isinstance(changes, Mapping) else {"changes": changes}
        # Salt's loader injects __opts__ into the module that defines the state function.
        opts = function.__globals__.get("__opts__", {})
        if opts.get("test"):
            return StateResult(
                name=name, changes=changes, result=None, comment="This would change."
            )
        return StateResult(name=name, changes=changes, result=True, comment="Changed.")

    return wrapper


def convert_exception(opts: Mapping[str, Any], error: Exception, operation: str) -> ExpandError:
    """Return the error with which an exception ends an operation."""
    if isinstance(error, ExpandError):
        return error
    description = tracebacks.record(error)
    if isinstance(error, SaltException):
        with hide_logs_from_terminal(opts):
            log.error("%s: %s", operation, error, exc_info=error)
        message = f"{operation}: Salt failed with {type(error).__name__}"
        # Salt's other exceptions can quote a template or a pillar.
        if isinstance(error, SaltClientError):
            message += f": {error}"
        return ExpandError(message, code="salt-error", hint="read the master's log")
    log.error("%s: %s", operation, description, exc_info=error)
    return ExpandError(f"{operation}: {description}", hint=INTERNAL_HINT)


def _find_swallowed_arguments(
    opts: Mapping[str, Any], signature: inspect.Signature
) -> Iterator[InvalidField]:
    """Yield the options of salt-run whose value was meant for the function."""
    for key, option in FREE_TEXT_OPTIONS.items():
        value = str(opts.get(key) or "")
        # Salt makes some paths absolute.
        name, equals, _ = value.rpartition("/")[2].partition("=")
        if equals and name in (*signature.parameters, "test"):
            yield InvalidField(option, value, "has taken an argument", "give the option a value")
    path = opts.get("profiling_path")
    if path and "/" not in path and not opts.get("profiling_enabled"):
        hint = "Salt reads --prof as this option; select nodes with profiles=PROFILE"
        yield InvalidField("--profiling-path", path, "has no effect", hint)


def _reject_swallowed_arguments(
    opts: Mapping[str, Any], name: str, signature: inspect.Signature
) -> None:
    """Raise SettingsError if an option of ``salt-run`` has taken an argument of the function."""
    if not is_salt_run(opts) or opts.get("fun") != FUNCTION_PREFIX + name:
        return
    if problems := list(_find_swallowed_arguments(opts, signature)):
        hint = "if a script supplies the value, check that the command before this one succeeded"
        message = f"{name}: invalid arguments; nothing was changed"
        raise SettingsError(message, code="invalid-argument", problems=problems, hint=hint)


def _call_runner_function(
    opts: Mapping[str, Any],
    function: Callable[..., R],
    read_only: bool,
    on_failure: FailureHandler | None,
    /,
    *args: object,
    **kwargs: object,
) -> R | ExpandError:
    """Validate the arguments and call the function. Return its result, or why it has failed."""
    # Imported here because minions load this module too, and do not parse declarations.
    from metalk8s_expand.commands.call_arguments import parse_call

    name = function.__name__
    signature = inspect.signature(function)
    arguments = kwargs
    result: R | ExpandError
    # Drop those of any earlier call in this process.
    tracebacks.take()
    try:
        _reject_swallowed_arguments(opts, name, signature)
        arguments = parse_call(name, signature, args, kwargs, read_only)
        log.debug("Calling runner function %s", name)
        result = function(**arguments)
        if not tracebacks.has_any():
            return result
        error = ExpandError(f"{name}: it has continued after an internal error", hint=INTERNAL_HINT)
    except Exception as exception:
        error = convert_exception(opts, exception, name)
        if error is exception:
            with hide_logs_from_terminal(opts):
                log.error("%s: %s", name, error)
        result = error
    try:
        if on_failure:
            on_failure(name, arguments, error)
    except Exception:
        log.exception("%s: its error was not saved", name)
    return result

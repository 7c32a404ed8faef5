"""Translate the library's results and errors into what Salt expects from each kind of plugin.

Runners need the most care. Salt reports a runner's TypeError as "invalid arguments", and counts the
call as a success (``low`` in salt/client/mixins.py, as of 3008.3). The result's ``retcode`` becomes
the exit code of salt-run, while ``__context__["retcode"]`` decides in an orchestration, so the two
must agree (https://github.com/saltstack/salt/issues/61173). A result must not have the key
``data``, which Salt would take for state results.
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
from typing import Any

from salt.exceptions import CommandExecutionError, SaltClientError, SaltException

from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.console import salt_output
from metalk8s_expand.platform.console.messages import render_error
from metalk8s_expand.platform.errors import INTERNAL_HINT, ExpandError
from metalk8s_expand.platform.salt.in_process import terminal
from metalk8s_expand.platform.salt.in_process.runners import protect_events_from_forks

log = logging.getLogger(__name__)

Function = Callable[..., Any]
StateResult = dict[str, Any]
# Receives the name of a function that has failed, its arguments and the error.
FailureHandler = Callable[[str, Mapping[str, object], ExpandError], None]

FUNCTION_PREFIX = "metalk8s_expand."
# The default that Salt sees in place of None. Reactors and ``module.run`` pass every default as an
# argument, which must not look like a value that the caller has lost.
OMITTED = "<default>"
# Young objects are collected far less often than by default. The older generations then need lower
# thresholds, or a long run would hardly ever collect them.
GC_THRESHOLDS = (50_000, 2, 2)


def runner_boundary(
    get_context: Callable[[], MutableMapping[str, Any]],
    get_opts: Callable[[], Mapping[str, Any]] = dict,
    read_only: bool = False,
    on_failure: FailureHandler = lambda name, arguments, error: None,
) -> Callable[[Function], Function]:
    """Make a runner function return ``{"retcode": n, "error": {...}}`` instead of raising.

    It takes getters, because Salt injects ``__context__`` and ``__opts__`` only after it has
    executed the plugin. A ``read_only`` function ignores ``test=True``.
    """

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def wrapper(*args: object, **kwargs: object) -> Any:
            get_context()["retcode"] = 0
            opts = get_opts()
            _prepare_process(opts)
            arguments = drop_salt_kwargs(kwargs)
            result = _call_runner_function(opts, function, args, arguments, read_only, on_failure)
            if isinstance(result, ExpandError):
                error, result = result, {"retcode": result.retcode, "error": result.as_dict()}
                if prints_for_terminal(opts):
                    result |= salt_output.build_printable_result(opts, "error", render_error(error))
            retcode = result.get("retcode") if isinstance(result, Mapping) else None
            get_context()["retcode"] = retcode if isinstance(retcode, int) else 0
            if is_called_by_operator(opts) and not prints_for_terminal(opts):
                return salt_output.adapt_result(result)
            return result

        wrapper.__signature__ = _build_open_signature(function)  # type: ignore[attr-defined]
        # Otherwise Salt would inspect the signature of the wrapped function.
        del wrapper.__wrapped__
        return wrapper

    return decorate


def _call_runner_function(
    opts: Mapping[str, Any],
    function: Function,
    args: tuple[object, ...],
    arguments: Mapping[str, object],
    read_only: bool,
    on_failure: FailureHandler,
) -> Any:
    """Return the function's result, or the ExpandError with which it has failed."""
    # Minions load this module too, and need no parser for declarations.
    from metalk8s_expand.commands import call_arguments

    name, signature = function.__name__, inspect.signature(function)
    # Drop those of any earlier call in this process.
    tracebacks.take()
    try:
        if terminal.is_salt_run(opts) and opts.get("fun") == FUNCTION_PREFIX + name:
            call_arguments.reject_swallowed_arguments(opts, name, signature)
        arguments = call_arguments.parse_call(name, signature, args, arguments, read_only)
        result = function(**arguments)
        if not tracebacks.has_any():
            return result
        error = ExpandError(f"{name}: it has continued after an internal error", hint=INTERNAL_HINT)
    except Exception as exception:
        result = error = convert_exception(opts, exception, name)
        if error is exception:
            with terminal.hide_logs_from_terminal(opts):
                log.error("%s: %s", name, error)
    try:
        on_failure(name, arguments, error)
    except Exception:
        log.exception("%s: its error was not saved", name)
    return result


def convert_exception(opts: Mapping[str, Any], error: Exception, operation: str) -> ExpandError:
    if isinstance(error, ExpandError):
        return error
    description = tracebacks.record(error)
    if not isinstance(error, SaltException):
        log.error("%s: %s", operation, description, exc_info=error)
        return ExpandError(f"{operation}: {description}", hint=INTERNAL_HINT)
    with terminal.hide_logs_from_terminal(opts):
        log.error("%s: %s", operation, error, exc_info=error)
    # Salt's other exceptions can quote a template or a pillar.
    text = f": {error}" if isinstance(error, SaltClientError) else ""
    message = f"{operation}: Salt failed with {type(error).__name__}{text}"
    return ExpandError(message, code="salt-error", hint="read the master's log")


def _prepare_process(opts: Mapping[str, Any]) -> None:
    protect_events_from_forks()
    if terminal.is_salt_run(opts):
        salt_output.hide_resource_warnings()
        terminal.discard_unread_output()
        _reduce_garbage_collection()
    if is_called_by_operator(opts):
        terminal.hide_routine_logs()


@functools.cache
def _reduce_garbage_collection() -> None:
    """Keep Python from scanning Salt's modules again and again."""
    # Many orchestrations run at once, so their memory matters more than their speed.
    os.register_at_fork(after_in_child=functools.partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(*GC_THRESHOLDS)
    # The collection at exit would take most of a second.
    atexit.register(gc.freeze)


def _build_open_signature(function: Function) -> inspect.Signature:
    """Accept any keyword, or Salt would reject an unknown one with an exit code of its own."""
    parameters = [
        each.replace(default=OMITTED) if each.default is None else each
        for each in inspect.signature(function).parameters.values()
        if each.kind is not each.VAR_KEYWORD
    ]
    kwargs = inspect.Parameter("kwargs", inspect.Parameter.VAR_KEYWORD)
    return inspect.Signature([*parameters, kwargs])


def drop_salt_kwargs(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Drop what Salt has added: the job's metadata, such as ``__pub_jid``, and our defaults."""
    return {k: value for k, value in kwargs.items() if not k.startswith("__") and value != OMITTED}


def is_called_by_operator(opts: Mapping[str, Any]) -> bool:
    """This is False for a reactor, for salt-api, and in ``salt-run state.orchestrate``."""
    typed_function = str(opts.get("fun") or FUNCTION_PREFIX)
    return terminal.is_salt_run(opts) and typed_function.startswith(FUNCTION_PREFIX)


def prints_for_terminal(opts: Mapping[str, Any]) -> bool:
    return salt_output.uses_default_outputter(opts) and is_called_by_operator(opts)


@contextmanager
def module_boundary() -> Iterator[None]:
    """Invalid input is no SaltInvocationError, which ``salt.cmd`` would count as a success."""
    try:
        yield
    except ExpandError as error:
        raise CommandExecutionError(str(error)) from error


def roster_boundary(function: Function) -> Function:
    """salt-ssh prints any error but a SaltClientError as a traceback.

    After an OSError it would even carry on, and connect to the name with default credentials.
    """

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> Any:
        try:
            return function(*args, **kwargs)
        except (ExpandError, OSError) as error:
            raise SaltClientError(str(error)) from error

    return wrapper


def state_boundary(function: Function) -> Callable[..., StateResult]:
    """Make a state of a function that returns its changes: a mapping, a list, a text or nothing."""

    @functools.wraps(function)
    def wrapper(name: str, *args: object, **kwargs: object) -> StateResult:
        try:
            changes = function(name, *args, **kwargs)
        except ExpandError as error:
            log.error("%s: %s", function.__name__, error)
            return build_failed_state(name, error)
        if not changes:
            return build_state(name, True, "Nothing to change.")
        changes = changes if isinstance(changes, Mapping) else {"changes": changes}
        # Salt's loader injects __opts__ into the module that defines the state function.
        if function.__globals__.get("__opts__", {}).get("test"):
            return build_state(name, None, "This would change.", changes)
        return build_state(name, True, "Changed.", changes)

    return wrapper


def build_state(
    name: str, result: bool | None, comment: str, changes: Mapping[str, Any] = {}
) -> StateResult:
    return {"name": name, "result": result, "changes": dict(changes), "comment": comment}


def build_failed_state(name: str, error: ExpandError) -> StateResult:
    return {**build_state(name, False, str(error)), "error": error.as_dict()}

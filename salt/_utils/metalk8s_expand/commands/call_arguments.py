"""Match the arguments of a call to the parameters of a Salt function, before it runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from inspect import Signature
from typing import Any

from metalk8s_expand.cluster.config.arguments import find_unknown_arguments
from metalk8s_expand.cluster.config.node_entry import NODE_KEYS
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.commands.boundary import OMITTED
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.runs.options import list_optional_flags

# The parameter through which a function accepts the declaration of one node.
_DECLARATION = "kwargs"
# A lost value of these makes no run do more than it was meant to.
_NULLABLE = ("accept_loss", "probe")


class PositionalName(str):
    """A value of ``new`` that was not written as ``new=NAME``, so it may be a second node."""


def parse_call(
    name: str,
    signature: Signature,
    args: Sequence[object],
    kwargs: Mapping[str, Any],
    read_only: bool = False,
) -> dict[str, Any]:
    """Return a call's arguments by name, with ``test`` translated into ``dry_run``.

    Named booleans and numbers are unquoted. The function itself validates their values. Raises
    SettingsError if the arguments do not match the signature. A ``read_only`` function changes
    neither the cluster nor a host, so it ignores ``test=True``.
    """
    # A default of None does not show that these are booleans.
    optional_flags = list_optional_flags()
    defaults = {
        key: False if key in optional_flags else parameter.default
        for key, parameter in signature.parameters.items()
    }
    named = {
        key: _unquote(value, defaults.get(key)) for key, value in kwargs.items() if value != OMITTED
    }
    test = _unquote(named.pop("test", False), default=False)
    problems = [
        *_find_misplaced_arguments(name, defaults, args),
        *_find_unknown_keywords(defaults, named),
        *_find_nulls({**dict(zip(defaults, args, strict=False)), **named}),
        *_find_test_problems(name, test, is_supported=read_only or "dry_run" in defaults),
    ]
    message = f"{name}: {INVALID_ARGUMENTS_MESSAGE}"
    hint = Hint("show its arguments: ", Command(f"salt-run -d metalk8s_expand.{name}"))
    try:
        arguments = dict(signature.bind(*args, **named).arguments)
    except TypeError as error:
        message = f"{name}: invalid arguments: {error}"
        raise SettingsError(
            message, code="invalid-argument", problems=problems, hint=hint
        ) from None
    if problems:
        raise SettingsError(message, code="invalid-argument", problems=problems, hint=hint)
    arguments.update(arguments.pop(_DECLARATION, {}))
    if isinstance(arguments.get("new"), str) and "new" not in named:
        arguments["new"] = PositionalName(arguments["new"])
    # An invalid value stays, so that the test fails as the run would.
    if test and "dry_run" in defaults and arguments.get("dry_run", False) is False:
        arguments["dry_run"] = True
    return arguments


def _find_nulls(arguments: Mapping[str, object]) -> list[InvalidField]:
    """Reject what a template or ``jq`` makes of a missing value.

    A null ``nodes`` would select every node, and a null ``plan`` would skip the approval.
    """
    return [
        InvalidField(key, None, "is null", "give it a value, or omit it to use the default")
        for key, value in arguments.items()
        if value is None and key not in _NULLABLE
    ]


def _unquote(value: object, default: object) -> object:
    """Convert a string to a boolean or a number if the parameter's default is one."""
    if isinstance(default, bool):
        with suppress(scalars.InvalidValueError):
            return scalars.boolean(value)
    elif isinstance(default, (int, float)):
        return scalars.unquote_number(value)
    return value


def _find_unknown_keywords(
    parameters: Collection[str], given: Collection[str]
) -> list[InvalidField]:
    if _DECLARATION not in parameters:
        return find_unknown_arguments(given, parameters)
    if any(key in NODE_KEYS for key in given):
        # They are reported later, together with the other mistakes in the node's declaration.
        return []
    options = [key for key in parameters if key != _DECLARATION]
    return find_unknown_arguments(given, dict.fromkeys([*options, *NODE_KEYS]))


def _find_test_problems(name: str, test: object, is_supported: bool) -> list[InvalidField]:
    if not isinstance(test, bool):
        return [InvalidField("test", test, "is not a boolean", "write True or False")]
    if test and not is_supported:
        hint = Hint("to see the active run and the queue instead: ", build_command("status"))
        return [InvalidField("test", test, f"is not supported: {name} has no dry run", hint)]
    return []


def _find_misplaced_arguments(
    name: str, defaults: Mapping[str, object], args: Sequence[object]
) -> list[InvalidField]:
    """Return a problem for each word after the node that was given without an argument's name."""
    problems = []
    positional_defaults = [value for key, value in defaults.items() if key != _DECLARATION]
    for index, value in enumerate(args[1:], 1):
        is_surplus = index >= len(positional_defaults)
        if isinstance(value, str) and (is_surplus or isinstance(positional_defaults[index], int)):
            hint = _build_word_hint(name, defaults, value)
            problems.append(InvalidField(f"argument {index + 1}", value, "has no name", hint))
    return problems


def _build_word_hint(name: str, parameters: Collection[str], word: str) -> str:
    if addresses.parse_address(word) and _DECLARATION in parameters:
        return f"write address={word}, and select the node's roles with profile=PROFILE"
    if addresses.parse_address(word):
        return "declare the address, or pass it to add_node as address=ADDRESS"
    if "nodes" in parameters:
        return (
            "write several nodes as one argument, separated by commas; quote a glob, or the shell"
            " expands it"
        )
    if "node" in parameters and "max_parallel" in parameters:
        return "write several nodes as one argument, separated by commas"
    if "node" in parameters:
        return f"{name} takes one node; write its other arguments as NAME=VALUE"
    return "write it as NAME=VALUE"

"""Match the arguments of a call to the parameters of a Salt function, before it runs."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from inspect import Signature
from typing import Any

from metalk8s_expand.cluster.config.arguments import find_unknown_arguments
from metalk8s_expand.cluster.config.node_entry import NODE_KEYS
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.platform.parsing import addresses, scalars
from metalk8s_expand.runs.options import list_optional_flags

# The parameter through which a function accepts the declaration of one node.
_DECLARATION = "kwargs"
# A template or jq makes a null of a missing value. A null ``nodes`` would select every node, and a
# null ``plan`` would skip the approval. Only these make no run do more than it was meant to.
_NULLABLE = ("accept_loss", "probe")
# The options of salt-run that accept any word as their value, by their keys in ``__opts__``.
_FREE_TEXT_OPTIONS = {
    "output": "--out",
    "output_file": "--out-file",
    "log_file": "--log-file",
    "jid": "--jid",
    "state_output": "--state-output",
    "state_verbose": "--state-verbose",
    "profiling_path": "--profiling-path",
    "username": "--username",
}


class PositionalName(str):
    """A value of ``new`` that was not written as ``new=NAME``, so it may be a second node."""


def parse_call(
    name: str,
    signature: Signature,
    args: Sequence[object],
    kwargs: Mapping[str, Any],
    read_only: bool,
) -> dict[str, Any]:
    """Return the arguments by name, with ``test`` as ``dry_run``. The function validates values."""
    # A default of None does not show that these are booleans.
    flags = list_optional_flags()
    defaults = {k: False if k in flags else p.default for k, p in signature.parameters.items()}
    named = {key: _unquote(value, defaults.get(key)) for key, value in kwargs.items()}
    test = _unquote(named.pop("test", False), default=False)
    problems = list(_find_mistakes(name, defaults, args, named))
    if not isinstance(test, bool):
        problems.append(InvalidField("test", test, "is not a boolean", "write True or False"))
    elif test and not read_only and "dry_run" not in defaults:
        hint = Hint("to see the active run and the queue instead: ", build_command("status"))
        problems.append(InvalidField("test", test, "is not supported: there is no dry run", hint))
    arguments, reason = None, INVALID_ARGUMENTS_MESSAGE
    try:
        arguments = dict(signature.bind(*args, **named).arguments)
    except TypeError as error:
        reason = f"invalid arguments: {error}"
    if problems or arguments is None:
        hint = Hint("show its arguments: ", Command(f"salt-run -d metalk8s_expand.{name}"))
        message = f"{name}: {reason}"
        raise SettingsError(message, code="invalid-argument", problems=problems, hint=hint)
    arguments.update(arguments.pop(_DECLARATION, {}))
    if isinstance(arguments.get("new"), str) and "new" not in named:
        arguments["new"] = PositionalName(arguments["new"])
    # An invalid value stays, so that the test fails as the run would.
    if test and "dry_run" in defaults and arguments.get("dry_run", False) is False:
        arguments["dry_run"] = True
    return arguments


def reject_swallowed_arguments(opts: Mapping[str, Any], name: str, signature: Signature) -> None:
    """An option of ``salt-run`` that lacks its value takes the next word, such as ``dry_run=1``."""
    problems = []
    for key, option in _FREE_TEXT_OPTIONS.items():
        value = str(opts.get(key) or "")
        # Salt makes some paths absolute.
        word, equals, _ = value.rpartition("/")[2].partition("=")
        if equals and word in (*signature.parameters, "test"):
            hint = "give the option a value"
            problems.append(InvalidField(option, value, "has taken an argument", hint))
    path = opts.get("profiling_path")
    if path and "/" not in path and not opts.get("profiling_enabled"):
        hint = "Salt reads --prof as this option; select nodes with profiles=PROFILE"
        problems.append(InvalidField("--profiling-path", path, "has no effect", hint))
    if problems:
        message = f"{name}: invalid arguments; nothing was changed"
        raise SettingsError(message, code="invalid-argument", problems=problems)


def _unquote(value: object, default: object) -> object:
    if isinstance(default, bool):
        with suppress(scalars.InvalidValueError):
            return scalars.boolean(value)
    elif isinstance(default, (int, float)):
        return scalars.unquote_number(value)
    return value


def _find_mistakes(
    name: str, defaults: Mapping[str, object], args: Sequence[object], named: Mapping[str, object]
) -> Iterator[InvalidField]:
    options = [key for key in defaults if key != _DECLARATION]
    for index, word in enumerate(args[1:], 1):
        takes_text = index < len(options) and not isinstance(defaults[options[index]], int)
        if isinstance(word, str) and not takes_text:
            hint = _advise_on_word(name, defaults, word)
            yield InvalidField(f"argument {index + 1}", word, "has no name", hint)
    if _DECLARATION not in defaults:
        yield from find_unknown_arguments(named, options)
    elif named.keys().isdisjoint(NODE_KEYS):
        # Otherwise they are reported together with the other mistakes in the node's declaration.
        yield from find_unknown_arguments(named, dict.fromkeys([*options, *NODE_KEYS]))
    for key, value in {**dict(zip(defaults, args, strict=False)), **named}.items():
        if value is None and key not in _NULLABLE:
            yield InvalidField(key, None, "is null", "give it a value, or omit it")


def _advise_on_word(name: str, parameters: Collection[str], word: str) -> str:
    if addresses.parse_address(word):
        function = name if _DECLARATION in parameters else "add_node"
        return f"{function} takes an address as address={word}"
    if "nodes" in parameters:
        return "write several nodes as one argument, separated by commas, and a glob in quotes"
    if "node" in parameters and "max_parallel" in parameters:
        return "write several nodes as one argument, separated by commas"
    if "node" in parameters:
        return f"{name} takes one node; write its other arguments as NAME=VALUE"
    return "write it as NAME=VALUE"

"""Declare a command's options once, as the fields of a dataclass.

Parsing and suggested commands both follow the declaration. A field is one of these::

    force: bool = False                                  # A flag.
    wait_s: float = option(0.0, parse_seconds)           # Any other argument.
    allowed: Losses = field(default_factory=Losses)      # A group of further options.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from metalk8s_expand.cluster.config.arguments import (
    parse_all,
    parse_seconds,
    reject_arguments,
    split_names,
    validate_flags,
)
from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import to_notice

T = TypeVar("T")
# Receives an argument's name and value. Returns the parsed value, or raises SettingsError.
OptionParser = Callable[[str, Any], object]

DRAIN_TIMEOUT_S = 600.0
# A full digest has 64 characters. A shorter prefix than this could easily match another plan.
MIN_DIGEST_LENGTH = 8
_DIGEST_PATTERN = re.compile(rf"[0-9a-f]{{{MIN_DIGEST_LENGTH},64}}")


def parse_flag(name: str, value: object) -> bool:
    validate_flags(**{name: value})
    return bool(value)


def parse_digest(name: str, value: object) -> str:
    digest = str(value)
    if isinstance(value, bool) or not _DIGEST_PATTERN.fullmatch(digest):
        hint = (
            f"copy at least the first {MIN_DIGEST_LENGTH} characters of the digest, in quotes, from"
            " the plan that the same command returns with dry_run=True"
        )
        problem = InvalidField(name, value, "is not the digest of a plan", hint)
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, problems=[problem])
    return digest


def parse_timeout(name: str, value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value < math.inf:
        problem = to_notice(f"{name} is {value!r}: use a number of seconds greater than 0")
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=[problem])
    return float(value)


def parse_losses(name: str, value: object) -> str:
    """Return the patterns of ``accept_loss``, separated by commas."""
    syntax = "namespaces, globs or the names that a refusal prints, separated by commas"
    problems: list[InvalidField] = []
    if isinstance(value, bool):
        problems.append(InvalidField(name, value, "is not a flag", f"write {syntax}"))
    patterns = () if problems else split_names(name, value, syntax, problems) or ()
    reject_arguments(problems)
    return ",".join(patterns)


@dataclass(frozen=True)
class _Option:
    parse: OptionParser = parse_flag
    is_suggested: bool = True


def option(default: T, parse: OptionParser = parse_flag, *, is_suggested: bool = True) -> T:
    """Declare an option. Suggested commands repeat it, unless ``is_suggested`` is False."""
    return field(default=default, metadata={_Option: _Option(parse, is_suggested)})


@dataclass(frozen=True, kw_only=True)
class RunOptions:
    # How long to wait for the lock.
    wait_s: float = option(0.0, parse_seconds)
    dry_run: bool = option(False, is_suggested=False)
    # An operator who asked for a prompt expects one from a suggested command, too.
    confirm: bool = False
    # Run only the plan whose digest starts with this. A suggested command must not do more, either.
    plan: str | None = option(None, parse_digest)

    @property
    def is_reviewed(self) -> bool:
        """Whoever reviews plans must also see the one that a command with more consent has."""
        return self.dry_run or bool(self.plan)


def parse_options(declaration: Callable[..., T], arguments: Mapping[str, object]) -> T:
    """Take the arguments that the dataclass declares. One SettingsError lists all mistakes."""
    declared = _list_fields(declaration)
    values = parse_all(*(partial(_parse_field, entry, arguments) for entry in declared))
    return declaration(**{entry.name: value for entry, value in zip(declared, values, strict=True)})


def collect_arguments(*options: object, **overrides: object) -> dict[str, object]:
    """Return the arguments with which a suggested command repeats these options.

    ``overrides`` set options, even those that are not suggested. Defaults are omitted.
    """
    defaults = {}
    arguments = {}
    for entry, value in chain.from_iterable(map(_flatten, options)):
        defaults[entry.name] = entry.default
        if _get_option(entry).is_suggested and value != entry.default:
            arguments[entry.name] = value
    arguments.update(overrides)
    if arguments.get("dry_run"):
        # A preview is for a new approval.
        arguments.pop("plan", None)
    return {name: value for name, value in arguments.items() if value != defaults[name]}


def list_optional_flags() -> list[str]:
    """Return the names of the flags whose default is None, for all imported commands."""
    return [
        entry.name
        for declaration in RunOptions.__subclasses__()
        for entry in _list_fields(declaration)
        if entry.default is None and _get_option(entry).parse is parse_flag
    ]


def _flatten(options: object) -> Iterator[tuple[Field[Any], object]]:
    for entry in _list_fields(options):
        value = getattr(options, entry.name)
        if entry.default_factory is MISSING:
            yield entry, value
        else:
            yield from _flatten(value)


def _parse_field(entry: Field[Any], arguments: Mapping[str, object]) -> object:
    if entry.default_factory is not MISSING:
        return parse_options(entry.default_factory, arguments)
    value = arguments.get(entry.name, entry.default)
    if value is None and entry.default is None:
        return None
    return _get_option(entry).parse(entry.name, value)


def _get_option(entry: Field[Any]) -> _Option:
    declared: _Option = entry.metadata.get(_Option, _Option())
    return declared


def _list_fields(options: Any) -> list[Field[Any]]:
    # A command's own options come before those of RunOptions.
    return sorted(fields(options), key=lambda entry: entry.kw_only is True)

"""Parse the flags, numbers and durations that runner functions accept."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.hints import Text, join_hints
from metalk8s_expand.platform.parsing.suggestions import suggest
from metalk8s_expand.platform.problems import Problem, to_problem

# Node or profile names: a comma-separated string, a list, or None for all.
Names = str | Iterable[str] | None
# About thirty years.
MAX_DURATION_S = 1e9


def parse_all(*parsers: Callable[[], Any]) -> list[Any]:
    """Return the result of each parser, or raise one SettingsError with the problems of all."""
    values = []
    errors = []
    for parse in parsers:
        try:
            values.append(parse())
        except SettingsError as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    problems: list[InvalidField | Problem] = []
    for each in errors:
        problems.extend(each.problems or [to_problem(each.summary)])
    reject_arguments(problems, join_hints(dict.fromkeys(each.hint for each in errors)) or None)
    return values


def reject_arguments(problems: Sequence[InvalidField | Problem], hint: Text | None = None) -> None:
    """Raise SettingsError if there are any problems."""
    if problems:
        raise SettingsError(
            INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=problems, hint=hint
        )


def parse_seconds(name: str, value: float) -> float:
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not 0 <= value <= MAX_DURATION_S:
        hint = "write a number of seconds, 0 or more"
        raise SettingsError(f"{name} is {value!r}", code="invalid-argument", hint=hint)
    return value


def parse_count(name: str, value: object, maximum: int) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= maximum:
        problem = InvalidField(name, value, f"is not a number from 1 to {maximum}")
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=[problem])
    return value


def validate_flags(**flags: object) -> None:
    """Raise SettingsError unless every keyword argument is a boolean.

    Otherwise a string from the command line, such as a misspelled ``False``, would count as true.
    """
    problems = [
        to_problem(f"{name} is {value!r}: write True or False")
        for name, value in flags.items()
        if not isinstance(value, bool)
    ]
    reject_arguments(problems)


def find_unknown_arguments(given: Iterable[str], known: Collection[str]) -> list[InvalidField]:
    return [
        InvalidField(key, key, "is an unknown argument", suggest(key, known))
        for key in given
        if key not in known
    ]

"""Parse the flags, numbers and durations that runner functions accept."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any

from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.hints import join_hints
from metalk8s_expand.platform.parsing.suggestions import suggest
from metalk8s_expand.platform.problems import Problem, to_problem

# Node or profile names: a comma-separated string, a list, or None for all.
Names = str | Iterable[str] | None
# About thirty years.
MAX_DURATION_S = 1e9


def parse_all(*parsers: Callable[[], Any]) -> list[Any]:
    """Call each argument parser and return the results in order.

    Raises one SettingsError that combines the problems of all parsers, so that the operator can fix
    them all at once.
    """
    values = []
    errors = []
    for parse in parsers:
        try:
            values.append(parse())
        except SettingsError as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    if errors:
        raise _combine_errors(errors)
    return values


def _combine_errors(errors: Iterable[SettingsError]) -> SettingsError:
    problems: list[InvalidField | Problem] = []
    hints = []
    for error in errors:
        problems.extend(error.problems or [to_problem(error.summary)])
        if error.hint and error.hint not in hints:
            hints.append(error.hint)
    return SettingsError(
        INVALID_ARGUMENTS_MESSAGE,
        code="invalid-argument",
        problems=problems,
        hint=join_hints(hints) or None,
    )


def parse_seconds(name: str, value: float) -> float:
    """Return the argument if it is a non-negative number of seconds, or raise SettingsError."""
    if (
        isinstance(value, bool)
        or not isinstance(value, (int, float))
        or not 0 <= value <= MAX_DURATION_S
    ):
        raise SettingsError(
            f"{name} is {value!r}",
            code="invalid-argument",
            hint="write a number of seconds, 0 or more",
        )
    return value


def parse_count(name: str, value: object, maximum: int) -> int:
    """Return the argument if it is an integer from 1 to ``maximum``, or raise SettingsError."""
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
    if problems:
        raise SettingsError(INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=problems)


def find_unknown_arguments(given: Iterable[str], known: Collection[str]) -> list[InvalidField]:
    return [
        InvalidField(key, key, "is an unknown argument", suggest(key, known))
        for key in given
        if key not in known
    ]

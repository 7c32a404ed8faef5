"""Parse the flags, numbers and durations that runner functions accept."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from metalk8s_expand.config.settings import WRONG_ARGUMENTS
from metalk8s_expand.errors import InvalidField, SettingsError

Names = str | Iterable[str] | None
# No wait of an operator is longer than this many seconds, some thirty years.
LONGEST_S = 1e9


def parse_all(*readers: Callable[[], Any]) -> list[Any]:
    """Return what each reader of arguments returns.

    Raise one SettingsError with the problems of all, so that an operator corrects them at once.
    """
    values, errors = [], []
    for read in readers:
        try:
            values.append(read())
        except SettingsError as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    if errors:
        problems = [item for error in errors for item in error.problems or (error.summary,)]
        hints = dict.fromkeys(error.hint for error in errors if error.hint)
        raise SettingsError(WRONG_ARGUMENTS, problems=problems, hint="; ".join(hints) or None)
    return values


def parse_seconds(name: str, value: float) -> float:
    if (
        isinstance(value, bool)
        or not isinstance(value, (int, float))
        or not 0 <= value <= LONGEST_S
    ):
        raise SettingsError(f"{name} is {value!r}", hint="write a number of seconds, 0 or more")
    return value


def parse_count(name: str, value: object, most: int) -> int:
    """Return a number from 1 to ``most``. Raises SettingsError that names the argument."""
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= most:
        problem = InvalidField(name, value, f"is no number from 1 to {most}")
        raise SettingsError(WRONG_ARGUMENTS, problems=[problem])
    return value


def validate_flags(**given: object) -> None:
    """Raise SettingsError that names each value that is neither true nor false.

    A quoted ``no`` must not mean yes.
    """
    problems = find_flag_problems(given)
    if problems:
        words = any(isinstance(value, str) for value in given.values())
        hint = (
            "write several nodes as one argument, separated by commas; quote a glob, or the shell"
            " expands it"
        )
        raise SettingsError(WRONG_ARGUMENTS, problems=problems, hint=hint if words else None)


def find_flag_problems(given: Mapping[str, object]) -> list[str]:
    return [
        f"{name} is {value!r}: write True or False"
        for name, value in given.items()
        if not isinstance(value, bool)
    ]

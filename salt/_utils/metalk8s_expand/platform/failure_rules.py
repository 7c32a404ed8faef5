"""Recognize a failure by another program's message, from a table of patterns.

The error itself always quotes that message, so a rule only has to add the next step.
``docs/errors.md`` lists the cause and the hint of each rule.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from metalk8s_expand.platform.messages import Command, Hint

# The pattern of a table's last rule, if it has a general hint.
ANYTHING = ""


class FailureRule(NamedTuple):
    """``hint`` and ``command`` are format strings, for the pattern's groups and given values."""

    pattern: str
    cause: str
    hint: str
    command: str = ""


class Diagnosis(NamedTuple):
    cause: str
    hint: Hint
    match: re.Match[str]


def diagnose(rules: Iterable[FailureRule], text: str, **values: str) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each rule that matches, in the order of the table."""
    for rule in rules:
        if match := re.search(rule.pattern, text):
            hint = _build_hint(rule, {**values, **match.groupdict("")})
            yield Diagnosis(rule.cause, hint, match)


def _build_hint(rule: FailureRule, values: dict[str, str]) -> Hint:
    advice = rule.hint.format_map(values)
    if not rule.command:
        return Hint(advice)
    # The groups are foreign text, and the operator pastes the command into a root shell.
    quoted = {name: shlex.quote(value) for name, value in values.items()}
    return Hint(f"{advice}: ", Command(rule.command.format_map(quoted)))

"""Parse the arguments of runner functions, and select declared nodes by name, glob and profile."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from metalk8s_expand.cluster.config.settings import INVALID_ARGUMENTS_MESSAGE, PILLAR, Settings
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.messages import (
    Hint,
    Notice,
    Text,
    build_command,
    join_hints,
    to_notice,
)
from metalk8s_expand.platform.parsing.reader import Problems, join_names, suggest, try_parse
from metalk8s_expand.platform.parsing.scalars import Integer
from metalk8s_expand.platform.remote.redact_logs import REDACTED
from metalk8s_expand.platform.sanitize import redact_json

# Node or profile names: a comma-separated string, a list, or None for all.
Names = str | Iterable[str] | None

NODE = "node"
NODES = "nodes"
PROFILES = "profiles"
# About thirty years.
MAX_DURATION_S = 1e9
# Newlines and a byte order mark appear when the names come from a file.
_SEPARATORS = re.compile(r"[,\s\ufeff]+")
_QUOTING_HINT = (
    "write the name in two pairs of quotes, as \"'0012'\": Salt reads 0012 as 12, and on as True"
)


def reject_arguments(problems: Sequence[InvalidField | Notice], hint: Text | None = None) -> None:
    """Raise SettingsError if there are any problems."""
    if problems:
        raise SettingsError(
            INVALID_ARGUMENTS_MESSAGE, code="invalid-argument", problems=problems, hint=hint
        )


def parse_all(*parsers: Callable[[], Any]) -> list[Any]:
    """Return the result of each parser, or raise one SettingsError with the problems of all."""
    values, errors = [], []
    for parse in parsers:
        try:
            values.append(parse())
        except SettingsError as error:
            errors.append(error)
    if len(errors) == 1:
        raise errors[0]
    problems: list[InvalidField | Notice] = []
    for each in errors:
        problems += each.problems or [to_notice(each.summary)]
    reject_arguments(problems, join_hints(dict.fromkeys(each.hint for each in errors)) or None)
    return values


def parse_seconds(name: str, value: float) -> float:
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not 0 <= value <= MAX_DURATION_S:
        hint = "write a number of seconds, 0 or more"
        reject_arguments([InvalidField(name, value, "is not a duration", hint)])
    return value


def parse_count(name: str, value: object, maximum: int) -> int:
    problems: Problems = []
    count: int = try_parse(Integer(1, maximum), value, name, problems)
    reject_arguments(problems)
    return count


def validate_flags(**flags: object) -> None:
    """Reject all but booleans: a misspelled ``False`` is a string, which would count as true."""
    problems = [
        InvalidField(name, value, "is not a boolean", "write True or False")
        for name, value in flags.items()
        if not isinstance(value, bool)
    ]
    reject_arguments(problems)


def find_unknown_arguments(given: Iterable[str], known: Collection[str]) -> Problems:
    unknown = (key for key in given if key not in known)
    return [
        InvalidField(key, key, "is an unknown argument", suggest(key, known)) for key in unknown
    ]


@dataclass(frozen=True)
class Selection:
    """The arguments ``nodes`` and ``profiles``. A node must match each that is not None."""

    # Names and globs.
    nodes: tuple[str, ...] | None = None
    profiles: tuple[str, ...] | None = None

    @property
    def single(self) -> str | None:
        """Return the name if the selection is nothing but one literal name."""
        if self.profiles is None and self.nodes and len(self.nodes) == 1:
            return None if is_glob(self.nodes[0]) else self.nodes[0]
        return None

    def resolve(self, declared: Settings) -> tuple[str, ...] | None:
        """Return the matching names in pillar order, or None if nothing restricts the selection.

        A name, glob or profile without a node is an error, and never means "all" or "no work".
        """
        if self == Selection():
            return None
        literals = [name for name in self.nodes or () if not is_glob(name)]
        if problems := self._find_unmatched(declared):
            raise _build_no_match_error([*declared.find_undeclared(literals), *problems])
        declared.select_nodes(literals, _suggest_add_node(self.single) if self.single else None)
        names = match_names(self.nodes, declared.nodes)
        if self.profiles is not None:
            names = [name for name in names if declared.nodes[name].profile in self.profiles]
            if not names:
                message = "is not the profile of any selected node"
                given, hint = ",".join(self.profiles), "omit either nodes or profiles"
                raise _build_no_match_error([InvalidField(PROFILES, given, message, hint)])
        return tuple(names)

    def _find_unmatched(self, declared: Settings) -> Problems:
        hint = f"declared: {join_names(declared.nodes)}"
        problems = [
            InvalidField(f"{PILLAR}:nodes", glob, "matches no declared node", hint)
            for glob in filter(is_glob, self.nodes or ())
            if not fnmatch.filter(declared.nodes, glob)
        ]
        used = dict.fromkeys(node.profile for node in declared.nodes.values() if node.profile)
        return problems + [
            InvalidField(PROFILES, name, "is not used by any declared node", suggest(name, used))
            for name in self.profiles or ()
            if name not in used
        ]

    def arguments(self) -> dict[str, str]:
        """Return the runner arguments that give this selection, such as ``{"nodes": "a,b"}``."""
        arguments = {NODES: self.nodes, PROFILES: self.profiles}
        return {key: ",".join(names) for key, names in arguments.items() if names is not None}

    def __str__(self) -> str:
        parts = [join_names(self.nodes)] if self.nodes else []
        parts += [f"profile {profile}" for profile in self.profiles or ()]
        return ", ".join(parts) or "all declared nodes"


def _suggest_add_node(name: str) -> Hint:
    command = build_command("add_node", name, profile="PROFILE", address="ADDRESS")
    return Hint("if the name is right, declare the node, or run: ", command)


def _build_no_match_error(problems: Problems) -> SettingsError:
    patterns = [str(problem.value) for problem in problems if problem.path != PROFILES]
    node = join_names(patterns) if patterns else None
    message = "the selection matches no declared node"
    return SettingsError(message, code="no-matching-node", node=node, problems=problems)


def parse_selection(nodes: object = None, profiles: object = None) -> Selection:
    problems: Problems = []
    syntax = "as a list or comma separated, or omit it to select all"
    patterns = split_names(NODES, nodes, f"names, or globs in quotes, {syntax}", problems)
    names = split_names(PROFILES, profiles, f"names of profiles {syntax}", problems)
    reject_arguments(problems)
    return Selection(patterns, names and tuple(dict.fromkeys(map(str.lower, names))))


def parse_node_names(node: object, limit: int, key: str = NODE) -> tuple[str, ...]:
    """Return up to ``limit`` literal names. The argument is required, and never means "all"."""
    problems: Problems = []
    syntax = "the name of one node" if limit == 1 else f"at most {limit} names, comma separated"
    names = split_names(key, [node] if node is None or limit == 1 else node, syntax, problems) or ()
    for glob in filter(is_glob, names):
        problems.append(InvalidField(key, glob, "is a glob", f"write {syntax}"))
    if len(names) > limit:
        problems.append(InvalidField(key, node, "has too many names", f"write {syntax}"))
    reject_arguments(problems)
    return names


def parse_node_name(node: object, key: str = NODE) -> str:
    return parse_node_names(node, 1, key)[0]


def select_single_node(node: object) -> Selection:
    return Selection((parse_node_name(node),))


def split_names(
    key: str, argument: object, syntax: str, problems: Problems
) -> tuple[str, ...] | None:
    """Split the argument ``key`` into unique names, or return None if it was not given."""
    if argument is None:
        return None
    names: list[str] = []
    for value in argument if isinstance(argument, (list, tuple, set)) else [argument]:
        # Never split a pasted secret: its pieces could not be recognized and redacted.
        if isinstance(value, str) and REDACTED not in redact_json(value):
            names += filter(None, _SEPARATORS.split(value))
        else:
            # A number cannot be turned back into a name: 12 may have been typed as 0012.
            hint = _QUOTING_HINT if isinstance(value, (int, float)) else f"write {syntax}"
            problems.append(InvalidField(key, value, "is not a name", hint))
    if not names and not problems:
        problems.append(InvalidField(key, argument, "is empty", f"write {syntax}"))
    return tuple(dict.fromkeys(names))


def is_glob(text: str) -> bool:
    return any(character in text for character in "*?[")


def match_names(patterns: Sequence[str] | None, names: Iterable[str]) -> list[str]:
    """Return the names that match any of the patterns, or all names if ``patterns`` is None."""
    candidates = list(names)
    if patterns is None:
        return candidates
    # A command may name thousands of nodes, so only globs are compared with every name.
    matches = set(patterns)
    for glob in filter(is_glob, patterns):
        matches.update(fnmatch.filter(candidates, glob))
    return [name for name in candidates if name in matches]

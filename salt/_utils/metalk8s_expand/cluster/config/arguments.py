"""Parse the arguments of runner functions, and select declared nodes by name, glob and profile.

A selection that matches no node is an error.
"""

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
    Problem,
    Text,
    build_command,
    join_hints,
    to_problem,
)
from metalk8s_expand.platform.parsing.reader import join_names, suggest, suggest_names
from metalk8s_expand.platform.remote.redact_logs import REDACTED
from metalk8s_expand.platform.sanitize import redact_json

# Node or profile names: a comma-separated string, a list, or None for all.
Names = str | Iterable[str] | None
# About thirty years.
MAX_DURATION_S = 1e9

NODES = "nodes"
PROFILES = "profiles"
NODE = "node"
# Names cannot contain these. Newlines and a byte order mark appear when the list comes from a file.
_SEPARATORS = re.compile(r"[,\s\ufeff]+")
_NODES_SYNTAX = "names, a list or comma separated, each a name or a glob in quotes"
_PROFILES_SYNTAX = "names of profiles, a list or comma separated"
_QUOTING_HINT = (
    "write the name in two pairs of quotes, as \"'0012'\": Salt reads 0012 as 12, and on as True"
)
# A command may name thousands of nodes. Its description lists only this many.
MAX_LISTED_NODES = 20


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


@dataclass(frozen=True)
class Selection:
    """The arguments ``nodes`` and ``profiles``. If both are given, a node must match both."""

    # Node names and globs, or None for any node.
    nodes: tuple[str, ...] | None = None
    # Profile names, or None for any profile.
    profiles: tuple[str, ...] | None = None

    @property
    def single(self) -> str | None:
        """Return the node name if exactly one was given, with no glob or profile, else None."""
        if self.profiles is not None or self.nodes is None or len(self.nodes) != 1:
            return None
        [name] = self.nodes
        return None if is_glob(name) else name

    def resolve(self, declared: Settings) -> tuple[str, ...] | None:
        """Return the names of the matching nodes in pillar order, or None if no filter was given.

        Raises SettingsError that lists every name, glob and profile that matches no node.
        """
        if self.nodes is None and self.profiles is None:
            return None
        problems = [
            *_find_unmatched_patterns(self.nodes or (), declared),
            *_find_unused_profiles(self.profiles or (), declared),
        ]
        if problems:
            raise _build_no_match_error(problems)
        names = match_names(self.nodes, declared.nodes)
        if self.profiles is None:
            return tuple(names)
        return _filter_by_profile(names, self.profiles, declared)

    def arguments(self) -> dict[str, str]:
        """Return the runner arguments that give this selection, such as ``{"nodes": "a,b"}``."""
        arguments = {NODES: self.nodes, PROFILES: self.profiles}
        return {key: ",".join(names) for key, names in arguments.items() if names is not None}

    def __str__(self) -> str:
        nodes = self.nodes or ()
        words = list(nodes[:MAX_LISTED_NODES])
        if len(nodes) > MAX_LISTED_NODES:
            words.append(f"{len(nodes) - MAX_LISTED_NODES} more")
        words += [f"profile {profile}" for profile in self.profiles or ()]
        return ", ".join(words) or "all declared nodes"


def parse_selection(nodes: object = None, profiles: object = None) -> Selection:
    problems: list[InvalidField] = []
    node_names = split_names(NODES, nodes, _NODES_SYNTAX, problems)
    profile_names = split_names(PROFILES, profiles, _PROFILES_SYNTAX, problems)
    reject_arguments(problems)
    if profile_names:
        # Profile names are always lowercase.
        profile_names = tuple(dict.fromkeys(name.lower() for name in profile_names))
    return Selection(node_names, profile_names)


def select_single_node(node: object, key: str = NODE) -> Selection:
    """Parse the argument ``key``. Raises SettingsError unless it is exactly one literal name."""
    problems: list[InvalidField] = []
    names = split_names(key, [node], "the name of one node", problems) or ()
    if not problems and (len(names) != 1 or is_glob(names[0])):
        hint = "write the name of one node; expand takes several names, and globs"
        problems.append(InvalidField(key, node, "is not one name", hint))
    reject_arguments(problems)
    return Selection(names)


def parse_node_name(node: object, key: str = NODE) -> str:
    return str(select_single_node(node, key).single)


def parse_node_names(node: object, limit: int) -> tuple[str, ...]:
    """Return the ``node`` argument as up to ``limit`` literal names, or raise SettingsError."""
    problems: list[InvalidField] = []
    syntax = "one name, or several as a list or comma separated"
    names = split_names(NODE, [None] if node is None else node, syntax, problems) or ()
    for glob in filter(is_glob, names):
        problems.append(InvalidField(NODE, glob, "is a glob", f"write {syntax}"))
    if len(names) > limit:
        hint = f"split them into runs of at most {limit} nodes"
        problems.append(InvalidField(NODE, len(names), "has too many names", hint))
    reject_arguments(problems)
    return names


def is_glob(text: str) -> bool:
    """Return whether the text is a glob: node names never contain glob characters."""
    return any(character in text for character in "*?[")


def split_names(
    key: str, argument: object, syntax: str, problems: list[InvalidField]
) -> tuple[str, ...] | None:
    """Split the argument ``key`` into unique names, or return None if it was not given."""
    if argument is None:
        return None
    names: list[str] = []
    values = argument if isinstance(argument, (list, tuple, set)) else [argument]
    for value in values:
        if isinstance(value, (bool, int, float)):
            # Salt parses ``0012`` as 12, which may be the name of another node.
            message = "is a number or a boolean to Salt, not a name"
            problems.append(InvalidField(key, value, message, _QUOTING_HINT))
        elif not isinstance(value, str) or REDACTED in redact_json(value):
            # Never split a pasted secret: its pieces could not be recognized and redacted.
            problems.append(InvalidField(key, value, "is not a name", f"write {syntax}"))
        else:
            names += [name for name in _SEPARATORS.split(value) if name]
    if not names and not problems:
        alternative = ", or omit it to select all" if key in (NODES, PROFILES) else ""
        problems.append(InvalidField(key, argument, "is empty", f"write {syntax}{alternative}"))
    return tuple(dict.fromkeys(names))


def match_names(patterns: Sequence[str] | None, names: Iterable[str]) -> list[str]:
    """Return the names that match any of the patterns, or all names if ``patterns`` is None.

    A command may name thousands of nodes, so literal names are looked up in a set.
    """
    if patterns is None:
        return list(names)
    exact = frozenset(patterns)
    globs = [pattern for pattern in patterns if is_glob(pattern)]
    return [
        name
        for name in names
        if name in exact or any(fnmatch.fnmatchcase(name, glob) for glob in globs)
    ]


def _find_unmatched_patterns(patterns: Sequence[str], declared: Settings) -> list[InvalidField]:
    path = f"{PILLAR}:nodes"
    unknown = [name for name in patterns if not is_glob(name) and name not in declared.nodes]
    hints = suggest_names(unknown, declared.nodes)
    glob_hint = f"declared: {join_names(declared.nodes)}"
    problems = []
    for pattern in patterns:
        if pattern in hints:
            problems.append(InvalidField(path, pattern, "is not declared", hints[pattern]))
        elif is_glob(pattern) and not fnmatch.filter(declared.nodes, pattern):
            problems.append(InvalidField(path, pattern, "matches no declared node", glob_hint))
    return problems


def _find_unused_profiles(profiles: Sequence[str], declared: Settings) -> list[InvalidField]:
    used = dict.fromkeys(node.profile for node in declared.nodes.values() if node.profile)
    problems = []
    for profile in profiles:
        if profile in used:
            continue
        if profile in declared.defaults.profiles:
            message = "is not used by any declared node"
            hint = f"used: {', '.join(used) or 'none'}"
        else:
            message = "is an unknown profile"
            hint = suggest(profile, declared.defaults.profiles)
        problems.append(InvalidField(PROFILES, profile, message, hint))
    return problems


def _filter_by_profile(
    names: Sequence[str], profiles: Sequence[str], declared: Settings
) -> tuple[str, ...]:
    """Return the nodes that have one of the profiles. Raises SettingsError if none does."""
    selected = tuple(name for name in names if declared.nodes[name].profile in profiles)
    if selected:
        return selected
    actual = [
        f"the profile of {name} is {declared.nodes[name].profile or 'not set'}" for name in names
    ]
    message = "is not the profile of any selected node"
    problem = InvalidField(PROFILES, ",".join(profiles), message, join_names(actual, "; "))
    raise SettingsError("the profiles select no node", code="no-matching-node", problems=[problem])


def _build_no_match_error(problems: Sequence[InvalidField]) -> SettingsError:
    patterns = [str(problem.value) for problem in problems if problem.path != PROFILES]
    code = "no-matching-node"
    hint: Text | None = None
    if len(patterns) < len(problems):
        message = "the profiles select no node"
    elif any(map(is_glob, patterns)):
        message = "the names match no declared node"
    elif len(patterns) > 1:
        code = "node-not-declared"
        message = "the declaration does not list these nodes"
    else:
        code = "node-not-declared"
        message = "the declaration does not list this node"
        command = build_command("add_node", patterns[0], profile="PROFILE", address="ADDRESS")
        hint = Hint("if the name is right, declare the node, or run: ", command)
    if any(str(problem.value).endswith((".yaml", ".yml")) for problem in problems):
        hint = "put the glob into quotes, otherwise the shell expands it to file names"
    node = join_names(patterns) if patterns else None
    return SettingsError(message, code=code, node=node, problems=problems, hint=hint)

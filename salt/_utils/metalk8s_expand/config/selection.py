"""Select declared nodes by name, glob and profile.

A selection that matches no node is an error.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from metalk8s_expand.config.settings import PILLAR, WRONG_ARGUMENTS, Settings
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.hints import format_command
from metalk8s_expand.parsing.suggestions import join_names, suggest, suggest_names
from metalk8s_expand.redaction import redact_keys

NODES = "nodes"
PROFILES = "profiles"
NODE = "node"
# No name contains any of these. A list of names is often the content of a file, one in each line.
_BETWEEN = re.compile(r"[,\s\ufeff]+")
HOW = "names, a list or comma separated, each a name or a glob in quotes"
PROFILES_HOW = "names of profiles, a list or comma separated"
QUOTING = (
    "write the name in two pairs of quotes, as \"'0012'\": Salt reads 0012 as 12, and on as True"
)
# A command may name thousands of nodes; the text lists only the first.
SHOWN = 20


@dataclass(frozen=True)
class Selection:
    """Names, globs and profiles from the command; each narrows the selection unless it is None."""

    nodes: tuple[str, ...] | None = None
    profiles: tuple[str, ...] | None = None

    @property
    def single(self) -> str | None:
        """Return the only name of the selection, declared or not; None for any other selection."""
        if (
            self.nodes is None
            or len(self.nodes) != 1
            or self.profiles is not None
            or is_glob(self.nodes[0])
        ):
            return None
        return self.nodes[0]

    def resolved(self, declared: Settings) -> tuple[str, ...] | None:
        """Return the selected names in their declared order; None means all nodes.

        Raise SettingsError that lists every item that selects no node.
        """
        if self.nodes is None and self.profiles is None:
            return None
        problems = [
            *_unmatched(self.nodes or (), declared),
            *_unused(self.profiles or (), declared),
        ]
        if problems:
            raise _refusal(problems)
        names = match_names(self.nodes, declared.nodes)
        if self.profiles is None:
            return tuple(names)
        profile_of = {name: declared.nodes[name].profile for name in names}
        chosen = tuple(name for name in names if profile_of[name] in self.profiles)
        if not chosen:
            actual = [
                f"the profile of {name} is {profile or 'not set'}"
                for name, profile in profile_of.items()
            ]
            wanted = ",".join(self.profiles)
            message = "is not the profile of any selected node"
            raise SettingsError(
                "the profiles select no node",
                problems=[InvalidField(PROFILES, wanted, message, join_names(actual, "; "))],
            )
        return chosen

    def arguments(self) -> dict[str, str]:
        """Return the selection as the arguments of a runner function."""
        given = ((NODES, self.nodes), (PROFILES, self.profiles))
        return {key: ",".join(items) for key, items in given if items is not None}

    def __str__(self) -> str:
        nodes = self.nodes or ()
        words = list(nodes[:SHOWN])
        if len(nodes) > SHOWN:
            words.append(f"{len(nodes) - SHOWN} more")
        words += [f"profile {item}" for item in self.profiles or ()]
        return ", ".join(words) or "all declared nodes"


def parse_selection(nodes: object = None, profiles: object = None) -> Selection:
    """Return the selection from the arguments of a command line or a pillar.

    Raise SettingsError that names each wrong argument.
    """
    problems: list[InvalidField] = []
    node_names = _items(NODES, nodes, HOW, problems)
    profile_names = _items(PROFILES, profiles, PROFILES_HOW, problems)
    if problems:
        raise SettingsError(WRONG_ARGUMENTS, problems=problems)
    if profile_names:
        # Every profile has a name in lower case.
        profile_names = tuple(dict.fromkeys(name.lower() for name in profile_names))
    return Selection(node_names, profile_names)


def select_single_node(node: object) -> Selection:
    """Return the selection from the argument ``node``, which names one node.

    Raise SettingsError for no name, several names, or a glob.
    """
    problems: list[InvalidField] = []
    names = _items(NODE, [node], "the name of one node", problems) or ()
    if not problems and (len(names) != 1 or is_glob(names[0])):
        remedy = "write the name of one node; expand takes several names, and globs"
        problems.append(InvalidField(NODE, node, "is not one name", remedy))
    if problems:
        raise SettingsError(WRONG_ARGUMENTS, problems=problems)
    return Selection(names)


def is_glob(text: str) -> bool:
    """Return whether the text is a glob: node names never contain glob characters."""
    return any(character in text for character in "*?[")


def _items(
    key: str, given: object, how: str, problems: list[InvalidField]
) -> tuple[str, ...] | None:
    if given is None:
        return None
    words: list[str] = []
    for item in given if isinstance(given, (list, tuple, set)) else [given]:
        if isinstance(item, str) and redact_keys(item) != item:
            # Split into words, the key could no longer be recognized and left out.
            problems.append(InvalidField(key, item, "is not a name", f"write {how}"))
        elif isinstance(item, str):
            words += [word for word in _BETWEEN.split(item) if word]
        elif isinstance(item, (bool, int, float)):
            # Salt reads ``0012`` as 12, which may be the name of another node.
            message = "is a number or a truth value to Salt, not a name"
            problems.append(InvalidField(key, item, message, QUOTING))
        else:
            problems.append(InvalidField(key, item, "is not a name", f"write {how}"))
    if not words and not problems:
        more = "" if key == NODE else ", or omit it to select all"
        problems.append(InvalidField(key, given, "is empty", f"write {how}{more}"))
    return tuple(dict.fromkeys(words))


def match_names(patterns: Sequence[str] | None, names: Iterable[str]) -> list[str]:
    """Return the names that match; all without patterns.

    A command may name thousands of nodes, so only globs are compared with every name.
    """
    if patterns is None:
        return list(names)
    exact, globs = frozenset(patterns), [pattern for pattern in patterns if is_glob(pattern)]
    return [
        name
        for name in names
        if name in exact or any(fnmatch.fnmatchcase(name, glob) for glob in globs)
    ]


def _unmatched(patterns: Sequence[str], declared: Settings) -> list[InvalidField]:
    path = f"{PILLAR}:nodes"
    unknown = [name for name in patterns if not is_glob(name) and name not in declared.nodes]
    remedies = suggest_names(unknown, declared.nodes)
    glob_remedy = f"declared: {join_names(declared.nodes)}"
    problems = []
    for pattern in patterns:
        if pattern in remedies:
            problems.append(InvalidField(path, pattern, "is not declared", remedies[pattern]))
        elif is_glob(pattern) and not fnmatch.filter(declared.nodes, pattern):
            problems.append(InvalidField(path, pattern, "matches no declared node", glob_remedy))
    return problems


def _unused(profiles: Sequence[str], declared: Settings) -> list[InvalidField]:
    used = dict.fromkeys(node.profile for node in declared.nodes.values() if node.profile)
    known = declared.terms.profiles
    problems = []
    for item in profiles:
        if item in used:
            continue
        if item not in known:
            remedy = suggest(item, known)
            problems.append(InvalidField(PROFILES, item, "is an unknown profile", remedy))
        else:
            remedy = f"used: {', '.join(used) or 'none'}"
            problems.append(
                InvalidField(PROFILES, item, "is the profile of no declared node", remedy)
            )
    return problems


def _refusal(problems: Sequence[InvalidField]) -> SettingsError:
    """Return the error of items that select no node."""
    unknown = [str(problem.value) for problem in problems if problem.path != PROFILES]
    if len(unknown) < len(problems):
        what = "the profiles select no node"
    elif any(map(is_glob, unknown)):
        what = "the names match no declared node"
    else:
        what = f"the pillar does not declare {'this node' if len(unknown) == 1 else 'these nodes'}"
    hint = None
    if len(problems) == len(unknown) == 1 and not is_glob(unknown[0]):
        command = format_command("add_node", unknown[0], profile="PROFILE", address="ADDRESS")
        hint = f"if the name is right, declare the node in the pillar, or by arguments: {command}"
    if any(str(problem.value).endswith((".yaml", ".yml")) for problem in problems):
        hint = "put the glob into quotes, otherwise the shell expands it to file names"
    node = join_names(unknown) if unknown else None
    return SettingsError(what, node=node, problems=problems, hint=hint)

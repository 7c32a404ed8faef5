"""Parse a mapping from the pillar key by key, and suggest what a mistyped word may mean."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TypeVar

from metalk8s_expand.platform.errors import InvalidField
from metalk8s_expand.platform.messages import Text
from metalk8s_expand.platform.parsing.scalars import InvalidValueError
from metalk8s_expand.platform.remote.redact_logs import redact

# Fuzzy matching is slow for long strings.
MAX_WORD_LENGTH = 100
# Fixed sets, such as the preflight checks, are short enough to list in full. Longer lists are cut
# to SAMPLE_SIZE.
MAX_LISTED = 50
SAMPLE_SIZE = 10
# Limited because each suggestion compares a name with every node.
MAX_SUGGESTIONS = 10

D = TypeVar("D")
T = TypeVar("T")

Problems = list[InvalidField]

# Other text is never split: the pieces of a pasted secret could not be recognized and redacted.
_WORDS = re.compile(r"[\w-]+( *, *[\w-]+)*")


def suggest(word: object, known: Iterable[str]) -> str:
    """Return a hint for a mistyped word, such as ``did you mean etcd? known: etcd, master``."""
    choices = list(known)
    name, colon, value = str(word).partition(":")
    if colon and value and name in choices:
        return f"write a space after the colon: {name}: {value[:MAX_WORD_LENGTH]}"
    # All known words are lowercase, but operators may capitalize them.
    closest = difflib.get_close_matches(str(word).lower()[:MAX_WORD_LENGTH], choices, 1)
    question = f"did you mean {closest[0]}? " if closest else ""
    return f"{question}known: {join_names(choices)}"


def suggest_names(unknown: Iterable[str], known: Collection[str]) -> dict[str, str]:
    """Return a hint for each unknown name. It is empty after the first ``MAX_SUGGESTIONS``."""
    return {
        name: suggest(name, known) if index < MAX_SUGGESTIONS else ""
        for index, name in enumerate(unknown)
    }


def join_names(names: Iterable[str], separator: str = ", ") -> str:
    """Join the names. If there are too many, join the first few and count the rest."""
    all_names = list(names)
    if len(all_names) > MAX_LISTED:
        return f"{separator.join(all_names[:SAMPLE_SIZE])} and {len(all_names) - SAMPLE_SIZE} more"
    return separator.join(all_names) or "none"


class Reader:
    """Parses one mapping of the pillar. Mistakes are appended to ``problems``, not raised.

    Call ``take``, ``take_list`` or ``section`` for every supported key, then ``finish`` to report
    the remaining keys as unknown.

    A key whose value is null counts as absent: removing the last node leaves a bare ``nodes:``.
    """

    def __init__(self, value: object, path: str, problems: Problems) -> None:
        self.path = path
        self.problems = problems
        self._mapping = value if isinstance(value, Mapping) else {}
        self._supported_keys: set[str] = set()
        if value is not None and not isinstance(value, Mapping):
            self.add_problem(path, value, "is not a mapping", "write keys and values below it")

    def __contains__(self, key: str) -> bool:
        return self._mapping.get(key) is not None

    def __getitem__(self, key: str) -> object:
        return self._mapping.get(key)

    def get_path(self, key: object) -> str:
        return f"{self.path}:{key}"

    def add_problem(self, path: str, value: object, message: str, hint: Text) -> None:
        """Record that ``value`` is invalid. ``path`` is a full pillar path, such as ``a:b:c``."""
        self.problems.append(InvalidField(path, value, message, hint))

    def reject(self, key: str, message: str, hint: Text) -> None:
        """Record a problem with a key of this mapping, even if the key is absent."""
        self.add_problem(self.get_path(key), self._mapping.get(key), message, hint)

    def take(self, key: str, parse: Callable[[object], T], default: D) -> T | D:
        """Parse the value of a key. Return ``default`` if it is absent or invalid."""
        self._supported_keys.add(key)
        if key not in self:
            return default
        return self.try_parse(self.get_path(key), self._mapping[key], parse, default)

    def try_parse(
        self, path: str, value: object, parse: Callable[[object], T], default: D
    ) -> T | D:
        try:
            return parse(value)
        except InvalidValueError as error:
            self.add_problem(path, value, error.message, error.hint)
            return default

    def section(self, key: str) -> Reader:
        """Return a reader for the nested mapping under a key. It is empty if the key is absent."""
        self._supported_keys.add(key)
        return Reader(self._mapping.get(key), self.get_path(key), self.problems)

    def keys(self, parse: Callable[[object], str]) -> list[str]:
        """Return this mapping's keys that ``parse`` accepts, and record a problem for the others.

        This is for mappings whose keys the operator chooses, such as node names.
        """
        parsed = [self.try_parse(self.get_path(key), key, parse, None) for key in self._mapping]
        return [key for key in parsed if key is not None]

    def take_list(self, key: str, parse: Callable[[object], T]) -> tuple[T, ...]:
        """Parse the list under a key and return its valid elements. Duplicates are a problem.

        A single element, or a string of comma-separated words, also counts as a list.
        """
        self._supported_keys.add(key)
        if key not in self:
            return ()
        elements = self._mapping[key]
        if isinstance(elements, str) and _WORDS.fullmatch(elements):
            elements = [word.strip() for word in elements.split(",")]
        elif isinstance(elements, Mapping) and elements:
            elements = [elements]
        if not isinstance(elements, (list, tuple)):
            self.reject(key, "is not a list", "write a list, one item per '-'")
            return ()
        parsed = [
            self.try_parse(f"{self.get_path(key)}:{index}", element, parse, None)
            for index, element in enumerate(elements)
        ]
        for index, element in enumerate(elements):
            # Compare parsed strings too, to catch two spellings of the same word.
            is_same_word = isinstance(parsed[index], str) and parsed[index] in parsed[:index]
            if is_same_word or element in elements[:index]:
                self.add_problem(self.get_path(key), element, "appears twice", "keep one of them")
        return tuple(value for value in parsed if value is not None)

    def finish(self) -> None:
        """Record an "unknown key" problem for each key that no other method has read."""
        for key in self._mapping:
            if key not in self._supported_keys:
                # YAML reads ``password:secret``, without a space after the colon, as a single
                # string, so a key may contain a secret.
                safe_key = redact(key) if isinstance(key, str) else key
                hint = suggest(safe_key, sorted(self._supported_keys))
                self.add_problem(self.get_path(safe_key), safe_key, "is an unknown key", hint)

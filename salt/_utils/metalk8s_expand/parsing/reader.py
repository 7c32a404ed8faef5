"""Check data of others before any code relies on it, and name each problem by its path.

The data is a mapping of the declaration, or the answer of another machine.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeVar

from metalk8s_expand.errors import InvalidField
from metalk8s_expand.parsing.scalars import InvalidValueError
from metalk8s_expand.parsing.suggestions import suggest
from metalk8s_expand.redaction import redact_value

D = TypeVar("D")
T = TypeVar("T")


Problems = list[InvalidField]


class Reader:
    """A mapping at a path; each key that the caller never takes is an unknown key.

    A key without a value is as absent: an editor leaves ``nodes:`` after the removal of the last
    node.
    """

    def __init__(self, value: object, path: str, problems: Problems) -> None:
        self.path = path
        self.problems = problems
        self._items = value if isinstance(value, Mapping) else {}
        self._known: set[str] = set()
        if value is not None and not isinstance(value, Mapping):
            self.note(path, value, "is not a mapping", "write keys and values below it")

    def __contains__(self, key: str) -> bool:
        return self._items.get(key) is not None

    def __getitem__(self, key: str) -> object:
        return self._items.get(key)

    def at(self, key: object) -> str:
        return f"{self.path}:{key}"

    def note(self, path: str, value: object, message: str, remedy: str) -> None:
        self.problems.append(InvalidField(path, value, message, remedy))

    def refuse(self, key: str, message: str, remedy: str) -> None:
        """Note a problem of the value of a key; the value is None if the key is absent."""
        self.note(self.at(key), self._items.get(key), message, remedy)

    def take(self, key: str, parse: Callable[[object], T], default: D) -> T | D:
        """Return the parsed value; the default if the key is absent or its value is invalid."""
        self._known.add(key)
        if key not in self:
            return default
        return self.attempt(self.at(key), self._items[key], parse, default)

    def attempt(self, path: str, value: object, parse: Callable[[object], T], default: D) -> T | D:
        try:
            return parse(value)
        except InvalidValueError as error:
            self.note(path, value, error.message, error.remedy)
            return default

    def section(self, key: str) -> Reader:
        """Return the reader of the mapping below a key; it is empty if the key is absent."""
        self._known.add(key)
        return Reader(self._items.get(key), self.at(key), self.problems)

    def keys(self, parse: Callable[[object], str]) -> list[str]:
        """Return the valid keys of a mapping with free keys."""
        parsed = [self.attempt(self.at(key), key, parse, None) for key in self._items]
        return [key for key in parsed if key is not None]

    def take_list(self, key: str, parse: Callable[[object], T]) -> tuple[T, ...]:
        """Return the parsed items of a list without invalid items; () if the key is absent."""
        self._known.add(key)
        items = [] if key not in self else self._items[key]
        if not isinstance(items, (list, tuple)):
            self.note(self.at(key), items, "is not a list", "write a list, one item per '-'")
            return ()
        parsed = [
            self.attempt(f"{self.at(key)}:{index}", item, parse, None)
            for index, item in enumerate(items)
        ]
        for index, item in enumerate(items):
            # Two spellings of one word are the same item.
            is_same_word = isinstance(parsed[index], str) and parsed[index] in parsed[:index]
            if is_same_word or item in items[:index]:
                self.note(self.at(key), item, "appears twice", "keep one of them")
        return tuple(value for value in parsed if value is not None)

    def finish(self) -> None:
        """Note a problem for each key that the caller did not take."""
        for key in self._items:
            if key not in self._known:
                # Without a space after its colon, YAML makes a password a part of the key.
                shown = redact_value(key) if isinstance(key, str) else key
                remedy = suggest(shown, sorted(self._known))
                self.note(self.at(shown), shown, "is an unknown key", remedy)

"""Check data of others before any code relies on it, and name each problem by its path.

The data is a mapping of the declaration, or the answer of another machine.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

from metalk8s_expand.domain.parsing.scalars import Invalid
from metalk8s_expand.domain.parsing.suggestions import suggestion
from metalk8s_expand.errors import LARGEST, Problem
from metalk8s_expand.redaction import redact_value

Problems = list[Problem]
T = TypeVar("T")
D = TypeVar("D")
# A shape is a type, ``[shape]`` for a list, ``(shape, ...)`` for a list of fixed length,
# ``{key: shape}`` for a mapping with these keys, or ``{None: shape}`` for any keys. A key with a
# question mark at its end may be missing.
Shape = Any
NAMES: Mapping[type, str] = {str: "a text", int: "an integer", float: "a number", bool: "a boolean"}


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
        self.problems.append(Problem(path, value, message, remedy))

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
        except Invalid as error:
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
                remedy = suggestion(shown, sorted(self._known))
                self.note(self.at(shown), shown, "is an unknown key", remedy)


def misfit(value: object, shape: Shape, where: str = "the answer") -> str:
    """Return the first value that does not have its shape, in words, or an empty string.

    None stands for an unknown value and fits.
    """
    if value is None:
        return ""
    if isinstance(shape, type):
        return "" if _is_a(value, shape) else f"{where} is not {NAMES[shape]}: {_start(value)}"
    if isinstance(shape, Mapping):
        return _misfit_of_mapping(value, shape, where)
    if not isinstance(value, Sequence) or isinstance(value, str):
        return f"{where} is not a list: {_start(value)}"
    shapes = shape * len(value) if isinstance(shape, list) else shape
    if len(value) != len(shapes):
        return f"{where} has not {len(shape)} items"
    pairs = zip(value, shapes, strict=True)
    return _first((item, one, f"{where}:{index}") for index, (item, one) in enumerate(pairs))


def _misfit_of_mapping(value: object, shape: Mapping[str | None, Shape], where: str) -> str:
    if not isinstance(value, Mapping):
        return f"{where} is not a mapping: {_start(value)}"
    for key in shape:
        if key is not None and not key.endswith("?") and key not in value:
            return f"{where} has no {key}"
    parts = []
    for key, item in value.items():
        wanted = shape.get(key, shape.get(f"{key}?", shape.get(None)))
        parts.append((item, wanted, f"{where}:{str(key)[:40]}"))
    return _first(parts)


def _first(parts: Iterable[tuple[object, Shape, str]]) -> str:
    for value, shape, where in parts:
        if shape is not None and (problem := misfit(value, shape, where)):
            return problem
    return ""


def _is_a(value: object, kind: type) -> bool:
    if kind not in (int, float):
        return isinstance(value, kind)
    if isinstance(value, bool) or not isinstance(value, (int, kind)):
        return False
    return -LARGEST < value < LARGEST and math.isfinite(value)


def _start(value: object) -> str:
    """Return the beginning of a value; the text of a large number or a deep list takes too long."""
    if isinstance(value, int) and not -LARGEST < value < LARGEST:
        return "a number of too many digits"
    return repr(value)[:40] if isinstance(value, (str, int, float)) else type(value).__name__

"""Check the operator's input against a table of keys, and suggest what a mistyped word may mean.

A table maps each name to a ``Key``. The same tables give the JSON schema and the reference.
"""

from __future__ import annotations

import dataclasses
import difflib
import re
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias

from metalk8s_expand.platform.errors import InvalidField
from metalk8s_expand.platform.parsing.scalars import InvalidValueError, Parser, find_word
from metalk8s_expand.platform.remote.redact_logs import redact

# Fuzzy matching is slow for long strings.
MAX_WORD_LENGTH = 100
# Fixed sets, such as the preflight checks, are listed in full. Longer lists are cut to a sample.
MAX_LISTED = 50
SAMPLE_SIZE = 10
# Each suggestion compares a name with every node.
MAX_SUGGESTIONS = 10
# Other text is never split: the pieces of a pasted secret could not be recognized and redacted.
_WORDS = re.compile(r"[\w-]+( *, *[\w-]+)*")

Problems = list[InvalidField]
KeyTable: TypeAlias = "Mapping[str, Key]"
# A nested table, a mapping with free names, a list, or the parser of a single value.
Shape: TypeAlias = "KeyTable | Entries | ListOf | Callable[[object], object]"


@dataclass(frozen=True)
class Key:
    shape: Shape
    # Markdown, for the schema and the reference.
    description: str = ""
    # Stands in for a single value that is absent or invalid.
    default: object = None
    # The hint for a key that is required.
    if_missing: str = ""


@dataclass(frozen=True)
class Entries:
    """A mapping whose keys the operator chooses, such as node names."""

    name: Parser
    value: Key


@dataclass(frozen=True)
class ListOf:
    """A list without duplicates. A single item or comma-separated words also count as one."""

    item: Callable[[object], Hashable]
    may_be_empty: bool = True
    # Two items are duplicates if this gives the same for both.
    identify: Callable[[Any], Hashable] = str


@dataclass(frozen=True)
class OneOf:
    """A parser that accepts these words in any case."""

    words: tuple[str, ...]

    def __call__(self, value: object) -> str:
        if word := find_word(value, self.words):
            return word
        hint = suggest(value if isinstance(value, str) else "", self.words)
        raise InvalidValueError("is an unknown value", hint)


def setting(default: object, shape: Shape, description: str) -> Any:
    """Return a dataclass field that the key of the same name sets."""
    return dataclasses.field(default=default, metadata={Key: Key(shape, description, default)})


def list_keys(settings_class: Any) -> dict[str, Key]:
    """Return the table of a dataclass whose fields are made by ``setting``."""
    fields = dataclasses.fields(settings_class)
    return {field.name: field.metadata[Key] for field in fields if Key in field.metadata}


class ParsedMapping:
    """A mapping that has been checked against a table. Mistakes are appended to ``problems``.

    ``section[name]`` is the parsed value of any key of the table, or its default. ``given`` has
    what the operator has set, validly or not. Null counts as absent, because removing the last
    node leaves a bare ``nodes:``.
    """

    def __init__(self, keys: KeyTable, value: object, path: str, problems: Problems) -> None:
        mapping = _read_mapping(value, path, problems)
        self._path = path
        self._problems = problems
        self.given = {name: each for name, each in mapping.items() if each is not None}
        self.values: dict[str, Any] = {}
        for name, key in keys.items():
            given = mapping.get(name)
            if given is None and key.if_missing:
                self.reject(name, "is missing", key.if_missing)
            # Most keys of most nodes are absent.
            if given is None and callable(key.shape):
                self.values[name] = key.default
            else:
                self.values[name] = _read(key, given, f"{path}:{name}", problems)
        for name in mapping:
            if name not in keys:
                # YAML reads ``password:secret``, without a space after the colon, as one key.
                safe_name = redact(name) if isinstance(name, str) else name
                hint = suggest(safe_name, sorted(keys))
                unknown = InvalidField(f"{path}:{safe_name}", safe_name, "is an unknown key", hint)
                problems.append(unknown)

    def __getitem__(self, name: str) -> Any:
        return self.values[name]

    def reject(self, name: str, message: str, hint: str) -> None:
        """Record that a key breaks a rule that involves other keys."""
        value = self.given.get(name, self.values.get(name) or None)
        self._problems.append(InvalidField(f"{self._path}:{name}", value, message, hint))

    def narrow(self, name: str, parse: Parser) -> str | None:
        """Parse a valid value again, with a parser that depends on other keys."""
        value = self.values[name]
        narrowed: str | None = value and try_parse(
            parse, value, f"{self._path}:{name}", self._problems
        )
        return narrowed


def try_parse(parse: Callable[[object], Any], value: object, path: str, problems: Problems) -> Any:
    """Return the parsed value, or record a problem and return None."""
    try:
        return parse(value)
    except InvalidValueError as error:
        problems.append(InvalidField(path, value, error.message, error.hint))
        return None


def _read(key: Key, value: object, path: str, problems: Problems) -> object:
    shape = key.shape
    if callable(shape):
        parsed = None if value is None else try_parse(shape, value, path, problems)
        return key.default if parsed is None else parsed
    if isinstance(shape, ListOf):
        return () if value is None else _read_list(shape, value, path, problems)
    if isinstance(shape, Entries):
        return {
            name: _read(shape.value, entry, f"{path}:{name}", problems)
            for name, entry in _read_mapping(value, path, problems).items()
            if try_parse(shape.name, name, f"{path}:{name}", problems)
        }
    return ParsedMapping(shape, value, path, problems)


def _read_mapping(value: object, path: str, problems: Problems) -> Mapping[Any, object]:
    if value is None:
        return {}
    if isinstance(value, Mapping):
        return value
    problems.append(InvalidField(path, value, "is not a mapping", "write keys and values below it"))
    return {}


def _read_list(shape: ListOf, value: object, path: str, problems: Problems) -> tuple[object, ...]:
    if isinstance(value, str) and _WORDS.fullmatch(value):
        value = [word.strip() for word in value.split(",")]
    elif isinstance(value, Mapping) and value:
        value = [value]
    if not isinstance(value, (list, tuple)):
        problems.append(InvalidField(path, value, "is not a list", "write one item per '-'"))
        return ()
    if not value and not shape.may_be_empty:
        problems.append(InvalidField(path, value, "is empty", "write at least one item"))
    items = {}
    for index, given in enumerate(value):
        item = try_parse(shape.item, given, f"{path}:{index}", problems)
        if item is None:
            continue
        if shape.identify(item) in items:
            problems.append(InvalidField(path, given, "appears twice", "keep one of them"))
        items[shape.identify(item)] = item
    return tuple(items.values())


def suggest(word: object, known: Iterable[str]) -> str:
    """Return a hint for a mistyped word, such as ``did you mean etcd? known: etcd, master``."""
    choices = list(known)
    typed = str(word)[:MAX_WORD_LENGTH]
    name, _, value = typed.partition(":")
    if value and name in choices:
        return f"write a space after the colon: {name}: {value}"
    closest = difflib.get_close_matches(typed.lower(), choices, 1)
    question = f"did you mean {closest[0]}? " if closest else ""
    return f"{question}known: {join_names(choices)}"


def suggest_names(unknown: Iterable[str], known: Collection[str]) -> dict[str, str]:
    """Return a hint for each unknown name. It is empty after the first ``MAX_SUGGESTIONS``."""
    return {
        name: suggest(name, known) if index < MAX_SUGGESTIONS else ""
        for index, name in enumerate(unknown)
    }


def join_names(names: Collection[str]) -> str:
    if len(names) > MAX_LISTED:
        return f"{', '.join(list(names)[:SAMPLE_SIZE])} and {len(names) - SAMPLE_SIZE} more"
    return ", ".join(names) or "none"

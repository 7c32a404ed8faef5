"""Validate and read documents that may have any shape, such as JSON from another host."""

from __future__ import annotations

import math
import typing
from collections.abc import Iterator, Mapping, Sequence
from types import NoneType
from typing import Any

from metalk8s_expand.platform.sanitize import MAX_INTEGER

# A schema is one of:
#   str, int, float or bool   a value of that type
#   [schema]                  a list of any length
#   (schema, schema, ...)     a list of exactly this length
#   {"key": schema}           a mapping with these keys; "key?" is optional
#   {None: schema}            a mapping with any keys
Schema = Any

TYPE_NAMES: Mapping[type, str] = {
    str: "a text",
    int: "an integer",
    float: "a number",
    bool: "a boolean",
}
MAX_QUOTE_LENGTH = 40


def derive_schema(annotation: Any) -> Schema:
    """Return the schema of a TypedDict, or of the type of one of its values."""
    if typing.is_typeddict(annotation):
        return {
            key if key in annotation.__required_keys__ else f"{key}?": derive_schema(value)
            for key, value in typing.get_type_hints(annotation).items()
        }
    origin = typing.get_origin(annotation)
    parts = [derive_schema(part) for part in typing.get_args(annotation) if part is not NoneType]
    if origin in (list, tuple):
        return origin(parts)
    if origin is dict:
        return {None: parts[1]}
    # What remains is a plain type, or the union of one type with None.
    [schema] = parts or [annotation]
    return schema


def find_schema_error(value: object, schema: Schema, path: str = "the response") -> str:
    """Describe the first value that violates the schema. Return an empty string if none does.

    ``path`` names the value in the message. None means "unknown" and matches every schema.
    """
    if value is None or schema is None:
        return ""
    if isinstance(schema, type):
        if _has_type(value, schema):
            return ""
        return f"{path} is not {TYPE_NAMES[schema]}: {_abbreviate(value)}"
    find_errors = _find_mapping_errors if isinstance(schema, Mapping) else _find_list_errors
    return next(filter(None, find_errors(value, schema, path)), "")


def _find_list_errors(value: object, schema: Schema, path: str) -> Iterator[str]:
    if not isinstance(value, Sequence) or isinstance(value, str):
        yield f"{path} is not a list: {_abbreviate(value)}"
        return
    schemas = schema * len(value) if isinstance(schema, list) else schema
    if len(value) != len(schemas):
        yield f"{path} does not have {len(schema)} items"
        return
    for index, element in enumerate(value):
        yield find_schema_error(element, schemas[index], f"{path}:{index}")


def _find_mapping_errors(value: object, schema: Schema, path: str) -> Iterator[str]:
    if not isinstance(value, Mapping):
        yield f"{path} is not a mapping: {_abbreviate(value)}"
        return
    for key in schema:
        if key is not None and not key.endswith("?") and key not in value:
            yield f"{path} has no {key}"
    for key, child in value.items():
        child_schema = schema.get(key, schema.get(f"{key}?", schema.get(None)))
        yield find_schema_error(child, child_schema, f"{path}:{str(key)[:MAX_QUOTE_LENGTH]}")


def _has_type(value: object, expected: type) -> bool:
    """An integer counts as a float. Booleans, NaN and huge numbers are no numbers."""
    if expected not in (int, float):
        return isinstance(value, expected)
    if isinstance(value, bool) or not isinstance(value, (int, expected)):
        return False
    return -MAX_INTEGER < value < MAX_INTEGER and math.isfinite(value)


def _abbreviate(value: object) -> str:
    """Formatting a huge number or a container could be too slow."""
    if isinstance(value, int) and not -MAX_INTEGER < value < MAX_INTEGER:
        return "a number of too many digits"
    if isinstance(value, (str, int, float)):
        return repr(value)[:MAX_QUOTE_LENGTH]
    return type(value).__name__


def as_mapping(value: object) -> Mapping[Any, Any]:
    return value if isinstance(value, Mapping) else {}


def get_nested_string(value: object, *keys: str) -> str | None:
    """Return the string at this path of keys, or None if there is none."""
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) else None

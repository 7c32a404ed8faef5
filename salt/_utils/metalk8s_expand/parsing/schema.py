"""Validate the structure of JSON that another host has sent."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from metalk8s_expand.sanitize import MAX_INTEGER

# A shape is a type, ``[shape]`` for a list, ``(shape, ...)`` for a list of fixed length,
# ``{key: shape}`` for a mapping with these keys, or ``{None: shape}`` for any keys. A key with a
# question mark at its end may be missing.
Schema = Any
ANY_KEY: Mapping[type, str] = {
    str: "a text",
    int: "an integer",
    float: "a number",
    bool: "a boolean",
}


def find_schema_error(value: object, shape: Schema, where: str = "the answer") -> str:
    """Return the first value that does not have its shape, in words, or an empty string.

    None stands for an unknown value and fits.
    """
    if value is None:
        return ""
    if isinstance(shape, type):
        return "" if _is_a(value, shape) else f"{where} is not {ANY_KEY[shape]}: {_start(value)}"
    if isinstance(shape, Mapping):
        return _misfit_of_mapping(value, shape, where)
    if not isinstance(value, Sequence) or isinstance(value, str):
        return f"{where} is not a list: {_start(value)}"
    shapes = shape * len(value) if isinstance(shape, list) else shape
    if len(value) != len(shapes):
        return f"{where} has not {len(shape)} items"
    pairs = zip(value, shapes, strict=True)
    return _first((item, one, f"{where}:{index}") for index, (item, one) in enumerate(pairs))


def _misfit_of_mapping(value: object, shape: Mapping[str | None, Schema], where: str) -> str:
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


def _first(parts: Iterable[tuple[object, Schema, str]]) -> str:
    for value, shape, where in parts:
        if shape is not None and (problem := find_schema_error(value, shape, where)):
            return problem
    return ""


def _is_a(value: object, kind: type) -> bool:
    if kind not in (int, float):
        return isinstance(value, kind)
    if isinstance(value, bool) or not isinstance(value, (int, kind)):
        return False
    return -MAX_INTEGER < value < MAX_INTEGER and math.isfinite(value)


def _start(value: object) -> str:
    """Return the beginning of a value; the text of a large number or a deep list takes too long."""
    if isinstance(value, int) and not -MAX_INTEGER < value < MAX_INTEGER:
        return "a number of too many digits"
    return repr(value)[:40] if isinstance(value, (str, int, float)) else type(value).__name__

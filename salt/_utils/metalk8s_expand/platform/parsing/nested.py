"""Look up values in documents that may have any shape."""

from __future__ import annotations


def get_nested_string(value: object, *keys: str) -> str | None:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str) else None

"""Limit an interface record to what the user docs, ``docs/*.md``, show as code.

The limit applies when a release is recorded, so a later edit of the docs withdraws no promise.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any

from tests.documented import DOCS

_CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
# Salt defines the function names of these plugins, so users only name the module.
_NAMED_BY_MODULE = ("output", "pillar", "roster")


@cache
def _read_code() -> str:
    """Return all code spans and blocks, with their backticks."""
    pages = sorted(DOCS.glob("*.md"))
    return "\n".join(code for page in pages for code in _CODE.findall(page.read_text()))


def _shows_word(word: str) -> bool:
    return bool(re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", _read_code()))


def _shows_function(function: str) -> bool:
    kind, name = function.split("/")
    return _shows_word(name.partition(".")[0] if kind in _NAMED_BY_MODULE else name)


def _shows_sls(path: str) -> bool:
    name = path.removesuffix(".sls").removesuffix("/init").replace("/", ".")
    return _shows_word(path) or _shows_word(name)


def _shows_key(key: str) -> bool:
    """Return whether a JSON key is shown by itself. Many keys are also words of sample output."""
    forms = (f"`{key}`", f'"{key}"', f"`*_{key.rpartition('_')[2]}`")
    return any(form in _read_code() for form in forms)


def limit_interface(interface: dict[str, Any]) -> dict[str, Any]:
    """Return the part of ``interface.json`` that is shown. A function keeps all its arguments."""
    functions, errors = interface["functions"], interface["errors"]
    return {
        "functions": {name: functions[name] for name in filter(_shows_function, functions)},
        "errors": {name: errors[name] for name in filter(_shows_word, errors)},
        "pillar": [
            path for path in interface["pillar"] if all(map(_shows_word, re.findall(r"\w+", path)))
        ],
        "sls": list(filter(_shows_sls, interface["sls"])),
        "values": {
            kind: list(filter(_shows_word, values)) for kind, values in interface["values"].items()
        },
    }


def limit_keys(data: Any) -> Any:
    """Return a result or an event's data without the keys that are not shown."""
    if isinstance(data, list):
        return [limit_keys(item) for item in data]
    if isinstance(data, dict):
        # A key with a hyphen is data, such as the name of a node.
        shown = [key for key in data if "-" in key or _shows_key(key)]
        return {key: limit_keys(data[key]) for key in shown}
    return data

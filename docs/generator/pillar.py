"""Render the pillar's schema, its example and its reference tables from the parser's keys."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

from docs.generator.markdown import format_table
from docs.generator.source import ROOT
from metalk8s_expand.cluster.config import node_entry
from metalk8s_expand.cluster.config.preflight import THRESHOLD_KEYS, Thresholds
from metalk8s_expand.cluster.config.settings import KEYS, PILLAR
from metalk8s_expand.cluster.nodes.roles import DECLARABLE
from metalk8s_expand.platform.parsing import scalars
from metalk8s_expand.platform.parsing.reader import Entries, Key, KeyTable, ListOf, OneOf, Shape

SCHEMA = ROOT / "pillar" / "metalk8s_expand.schema.json"
EXAMPLE = ROOT / "pillar" / "metalk8s_expand.sls"
WIDTH = 120
Schema = dict[str, Any]

_DESCRIPTION = (
    f"Validates a pillar file that has the key `{PILLAR}`, and ignores its other top-level keys. A"
    " document without that key is validated as the mapping below it. The extension also checks"
    " what a schema cannot: the range of a quoted number, unique addresses, cluster networks, key"
    " paths inside `key_directory`, and custom profiles."
)
# The nearest that a schema gets to the parsers that are functions.
_PATTERNS: Mapping[object, str] = {
    scalars.absolute_path: f"^{scalars.PATH}$",
    scalars.address: "^[0-9a-fA-F.:]+$",
    scalars.cidr: "^[0-9a-fA-F.:]+/[0-9]+$",
    scalars.host: "^[A-Za-z0-9._:-]+$",
    scalars.host_key: rf"(^|\s)({scalars.HOST_KEY_TYPE})\s+[A-Za-z0-9+/]+",
}
_PROFILE_OR_ROLES = {
    "not": {"required": ["profile"], "anyOf": [{"required": ["roles"]}, {"required": ["taints"]}]},
    "dependentRequired": {"taints": ["roles"]},
}


def render_schema() -> str:
    declaration = {"$ref": "#/$defs/declaration"}
    schema = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": f"The {PILLAR} pillar",
        "description": _DESCRIPTION,
        "properties": {PILLAR: declaration},
        "if": {"type": "object", "required": [PILLAR]},
        "else": declaration,
        "$defs": {"declaration": _describe(KEYS)},
    }
    return f"{json.dumps(schema, indent=2)}\n"


def _describe_key(key: Key) -> Schema:
    notes = {"description": key.description or None, "default": key.default}
    return {name: note for name, note in notes.items() if note is not None} | _describe(key.shape)


def _describe(shape: Shape) -> Schema:
    if callable(shape):
        return _describe_parser(shape)
    if isinstance(shape, ListOf):
        return _describe_list(shape)
    schema: Schema = {"type": ["object", "null"]}
    if isinstance(shape, Entries):
        values = _describe_key(shape.value)
        return schema | {"propertyNames": _describe(shape.name), "additionalProperties": values}
    schema["additionalProperties"] = False
    if required := [name for name, key in shape.items() if key.if_missing]:
        schema["required"] = required
    if shape is node_entry.NODE_KEYS:
        schema |= _PROFILE_OR_ROLES
    return schema | {"properties": {name: _describe_key(key) for name, key in shape.items()}}


def _describe_list(shape: ListOf) -> Schema:
    item = _describe(shape.item)
    schema: Schema = {"type": ["array", "string", "null"], "uniqueItems": True}
    if not shape.may_be_empty:
        schema["minItems"] = 1
    if shape.item is node_entry.parse_taint:
        schema["type"].append("object")
        schema |= {"if": {"type": "object"}, "then": item}
    # A string stands for comma-separated words. Only those of roles and taints are not an enum.
    words = item.get("enum", DECLARABLE)
    return schema | {"items": item, "pattern": f"^(({'|'.join(words)})( *, *(?=[a-z])|$))+$"}


def _describe_parser(parse: object) -> Schema:
    match parse:
        case scalars.Integer(low, high):
            number = {"type": ["integer", "string"], "pattern": "^[0-9]+$"}
            return number | {"minimum": low, "maximum": high}
        case scalars.Except(parser, regex):
            reserved = {"type": "string", "pattern": f"^({regex})$"}
            return {"allOf": [_describe(parser), {"not": reserved}]}
        case OneOf(words):
            return {"enum": list(words)}
        case scalars.boolean:
            spellings = ["".join(f"[{c.upper()}{c}]" for c in word) for word in scalars.BOOLEANS]
            return {"type": ["boolean", "string"], "pattern": f"^({'|'.join(spellings)})$"}
        case node_entry.parse_taint:
            taint = _describe(node_entry.TAINT_KEYS)
            # Its optional keys may be empty.
            for name in taint["properties"].keys() - taint["required"]:
                taint["properties"][name] = {"anyOf": [taint["properties"][name], {"type": "null"}]}
            return {"anyOf": [_describe(node_entry.ROLE), taint]}
    pattern = f"^({parse.regex})$" if isinstance(parse, scalars.Pattern) else _PATTERNS[parse]
    return {"type": "string", "pattern": pattern}


def render_example() -> str:
    """Return the example of the pillar with the default of each threshold."""
    lines, margin = [], " " * 6
    for name, key in THRESHOLD_KEYS.items():
        comment = f"{margin}# "
        lines += textwrap.wrap(
            key.description, WIDTH, initial_indent=comment, subsequent_indent=comment
        )
        lines.append(f"{margin}{name}: {_format_yaml(getattr(Thresholds(), name))}")
    head, title, rest = EXAMPLE.read_text(encoding="utf-8").partition("\n    thresholds:\n")
    return head + title + "\n".join([*lines, "", ""]) + rest.partition("\n\n")[2]


def render_keys() -> str:
    introduction = (
        f"Keys under `{PILLAR}`. See also the built-in [profiles](#profiles) and"
        " the [thresholds](#thresholds)."
    )
    table = format_table(("Key", "Value", "Meaning"), list(_list_rows(KEYS, "")))
    return f"## Declaration\n\n{introduction}\n\n{table}"


def render_thresholds() -> str:
    rows = []
    for name, key in THRESHOLD_KEYS.items():
        default = _format_yaml(getattr(Thresholds(), name)).strip("{}").replace(":", "")
        number = next(iter(key.shape.values())) if isinstance(key.shape, Mapping) else key
        rows.append((f"`{name}`", default, _name_shape(number.shape), key.description))
    table = format_table(("Threshold", "Default", "Range", "Meaning"), rows)
    return f"### Thresholds\n\nSet these under `preflight:thresholds`.\n\n{table}"


def _list_rows(keys: KeyTable, prefix: str) -> Iterator[tuple[str, str, str]]:
    for name, key in keys.items():
        facts = _name_shape(key.shape)
        if key.if_missing:
            facts += "; required"
        if key.default is not None:
            facts += f"; default {_format_yaml(key.default)}"
        yield f"`{prefix}{name}`", facts, key.description
        if isinstance(key.shape, Entries) and isinstance(key.shape.value.shape, Mapping):
            yield from _list_rows(key.shape.value.shape, f"{prefix}{name}:NAME:")
        # The thresholds have their own table, next to the checks.
        elif isinstance(key.shape, Mapping) and key.shape is not THRESHOLD_KEYS:
            yield from _list_rows(key.shape, f"{prefix}{name}:")


def _name_shape(shape: Shape) -> str:
    match shape:
        case scalars.Integer(low, high):
            return f"{low} to {high}"
        case OneOf(words):
            return " or ".join(words)
        case scalars.boolean:
            return "true or false"
        case ListOf():
            return "list"
    return "text" if callable(shape) else "mapping"


def _format_yaml(value: object) -> str:
    return json.dumps(value).replace('"', "")

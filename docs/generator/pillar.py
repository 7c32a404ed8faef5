"""Render the pillar's schema, its example and its table of keys from the code's settings."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterator, Mapping
from typing import Any

from docs.generator.markdown import format_table
from docs.generator.source import ROOT
from metalk8s_expand.cluster.config.preflight import CHECK_NAMES, DESCRIPTIONS, RANGES, Thresholds

SCHEMA = ROOT / "pillar" / "metalk8s_expand.schema.json"
EXAMPLE = ROOT / "pillar" / "metalk8s_expand.sls"
WIDTH = 120
Schema = Mapping[str, Any]


def render_schema() -> str:
    return f"{_json(build_schema())}\n"


def build_schema() -> dict[str, Any]:
    """Return the schema of the pillar with the checks and thresholds of the code."""
    found: dict[str, Any] = json.loads(SCHEMA.read_text(encoding="utf-8"))
    found["$defs"]["skip"]["items"]["enum"] = list(CHECK_NAMES)
    role_names = found["$defs"]["role"]["enum"]
    for key, words in (("skip", CHECK_NAMES), ("roles", role_names), ("taints", role_names)):
        # A list may also be written as comma-separated words.
        found["$defs"][key]["pattern"] = f"^(({'|'.join(words)})( *, *(?=[a-z])|$))+$"
    found["$defs"]["thresholds"]["properties"] = {name: _threshold(name) for name in RANGES}
    return found


def _threshold(name: str) -> dict[str, Any]:
    default, meaning = getattr(Thresholds(), name), {"description": DESCRIPTIONS[name]}
    low, high = RANGES[name]
    number = {"$ref": "#/$defs/integer", "minimum": low, "maximum": high}
    if not isinstance(default, Mapping):
        return {**number, "default": default, **meaning}
    roles = {role: {**number, "default": of} for role, of in default.items()}
    return {
        "type": ["object", "null"], **meaning, "additionalProperties": False, "properties": roles,
    }  # fmt: skip


def _json(value: Any, indent: str = "") -> str:
    """Return a value as JSON, in one line if it fits."""
    line, inner = json.dumps(value, ensure_ascii=False), f"{indent}  "
    if len(indent + line) < WIDTH or not isinstance(value, (dict, list)):
        return line
    if isinstance(value, dict):
        parts = [f"{inner}{json.dumps(key)}: {_json(item, inner)}" for key, item in value.items()]
        return "{\n" + ",\n".join(parts) + f"\n{indent}}}"
    if all(isinstance(item, str) for item in value):
        # These are names, so each space is between two of them.
        names = textwrap.fill(line[1:-1], WIDTH - len(inner), break_on_hyphens=False)
        return f"[\n{textwrap.indent(names, inner)}\n{indent}]"
    return "[\n" + ",\n".join(inner + _json(item, inner) for item in value) + f"\n{indent}]"


def render_example() -> str:
    """Return the example of the pillar with the default of each threshold."""
    lines, margin = [], " " * 6
    for name in RANGES:
        comment = f"# {DESCRIPTIONS[name]}"
        lines += textwrap.wrap(
            comment, WIDTH, initial_indent=margin, subsequent_indent=f"{margin}# "
        )
        default = getattr(Thresholds(), name)
        lines.append(f"{margin}{name}: {json.dumps(default).replace(chr(34), '')}")
    text = EXAMPLE.read_text(encoding="utf-8")
    head, title, rest = text.partition("\n    thresholds:\n")
    return head + title + "\n".join([*lines, "", ""]) + rest.partition("\n\n")[2]


def render_keys() -> str:
    rows, found = [], build_schema()
    for name, part in found["$defs"]["declaration"]["properties"].items():
        for path, entry, required in _keys((name,), part, found["$defs"], False):
            facts = [_kind(entry), *(["required"] if required else [])]
            if "default" in entry:
                facts.append(f"default {json.dumps(entry['default'])}".replace('"', ""))
            rows.append(
                (f"`{':'.join(path)}`", "; ".join(facts), str(entry.get("description", "")))
            )
    introduction = (
        "Keys under `metalk8s_expand`. See also the built-in [profiles](#profiles) and"
        " the [thresholds](#thresholds)."
    )
    return f"## Declaration\n\n{introduction}\n\n{format_table(('Key', 'Value', 'Meaning'), rows)}"


def _keys(
    path: tuple[str, ...], entry: Schema, definitions: Schema, required: bool
) -> Iterator[tuple[tuple[str, ...], Schema, bool]]:
    """Yield each key at and below this one with its path and its schema."""
    entry = _resolved(entry, definitions)
    is_map = "properties" not in entry and isinstance(entry.get("additionalProperties"), dict)
    if entry.get("description") or not (entry.get("properties") or is_map):
        yield path, entry, required
    # The thresholds have their own table, next to the checks.
    if path == ("preflight", "thresholds"):
        return
    for name, part in entry.get("properties", {}).items():
        yield from _keys((*path, name), part, definitions, name in entry.get("required", ()))
    # The values of labels have no keys of their own.
    if is_map and path[-1] != "labels":
        inner = _resolved(entry["additionalProperties"], definitions)
        for name, part in inner.get("properties", {}).items():
            yield from _keys(
                (*path, "NAME", name), part, definitions, name in inner.get("required", ())
            )


def _resolved(entry: Schema, definitions: Schema) -> Schema:
    if "$ref" not in entry:
        return entry
    target = _resolved(definitions[str(entry["$ref"]).rpartition("/")[2]], definitions)
    return {**target, **{key: value for key, value in entry.items() if key != "$ref"}}


def _kind(entry: Schema) -> str:
    if "enum" in entry:
        return " or ".join(dict.fromkeys(str(value).lower() for value in entry["enum"]))
    if "minimum" in entry:
        return f"{entry['minimum']} to {entry['maximum']}"
    kind = entry.get("type")
    if isinstance(kind, list):
        # The other types are alternative spellings, or the null of an empty key.
        kind = kind[0]
    return {"object": "mapping", "array": "list", "boolean": "true or false"}.get(str(kind), "text")

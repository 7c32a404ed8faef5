"""Write from the code what repeats it: ``python docs/generate.py``.

These are the reference, and the checks and thresholds in the schema and in the example of the
pillar. A test compares them with the code. Salt's loader injects names into the plugins, so the
syntax trees are read instead of importing them.
"""

from __future__ import annotations

import ast
import json
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
SALT = ROOT / "salt"
LIBRARY = SALT / "_utils" / "metalk8s_expand"
# These report errors of their own, because they cannot use the library.
PLUGINS_OUTSIDE_LIBRARY = (
    ROOT / "packaging/bundle/api_runner.py",
    ROOT / "packaging/shim/metalk8s_expand_shim/forward.py",
)
sys.path.insert(0, str(SALT / "_utils"))

from metalk8s_expand.cluster.config.check_names import CHECK_NAMES
from metalk8s_expand.cluster.config.thresholds import DESCRIPTIONS, RANGES, Thresholds
from metalk8s_expand.cluster.hosts import duplicates
from metalk8s_expand.cluster.nodes.roles import PROFILES, format_label_key
from metalk8s_expand.operations.expansion.step_table import EXPANSION_STEPS
from metalk8s_expand.operations.preflight import deployment_checks, findings
from metalk8s_expand.operations.removal.step_table import REMOVAL_STEPS
from metalk8s_expand.platform.hints import Command, Hint, build_command, chain_commands
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.platform.ssh.failures import HINTS
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.events import StepState

PAGE = ROOT / "docs" / "reference.md"
SCHEMA = ROOT / "pillar" / "metalk8s_expand.schema.json"
EXAMPLE = ROOT / "pillar" / "metalk8s_expand.sls"
WIDTH = 120
HEAD = """\
# Reference

Generated from the code:
[Functions](#functions) · [Pillar](#pillar) · [Profiles](#profiles) ·
[Preflight checks](#preflight-checks) · [SSH failures](#ssh-failures) · [Errors](#errors) ·
[States](#states) · [Execution module](#execution-module) · [Steps](#steps) · [Events](#events) ·
[Paths that a removal wipes](#paths-that-a-removal-wipes)

Rules, limits and edge cases:
[Installation](#installation) · [Runs](#runs) · [Adding nodes](#adding-nodes) ·
[Removing and replacing nodes](#removing-and-replacing-nodes)
"""
MARKER = "<!-- docs/generate.py writes everything above this line, and keeps the rest. -->"
Schema = Mapping[str, Any]


def written() -> dict[Path, str]:
    """Return the text of each file that this program writes."""
    return {SCHEMA: f"{_json(schema())}\n", EXAMPLE: _example(), PAGE: reference()}


def schema() -> dict[str, Any]:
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


def _example() -> str:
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


def reference() -> str:
    """Return the whole page."""
    parts = (HEAD, _functions(), _pillar(), _profiles(), _checks(), _ssh(), _errors(), _states(),
             _execution_module(), _steps(), _events(), _paths())  # fmt: skip
    page = PAGE.read_text(encoding="utf-8")
    return "\n".join([*parts, page[page.index(MARKER) :]])


def _functions() -> str:
    lines = ["## Functions", ""]
    lines += [
        "Call these with `metalk8s-expand NAME` on the bootstrap node, or with",
        "`salt-run metalk8s_expand.NAME` in the Salt master's container.",
        "",
    ]
    for function in _public(SALT / "_runners" / "metalk8s_expand.py"):
        if function.name != "runner_boundary":
            lines += [
                f"### {function.name}",
                "",
                f"`{function.name}({ast.unparse(function.args)})`",
                "",
            ]
            lines += [_described(ast.get_docstring(function) or ""), ""]
    return "\n".join(lines)


def _states() -> str:
    lines = ["## States", "", "Use these in orchestrations on the master.", ""]
    for function in _public(SALT / "_states" / "metalk8s_expand.py"):
        signature = f"metalk8s_expand.{function.name}({ast.unparse(function.args)})"
        lines += [f"`{signature}`", "", _described(ast.get_docstring(function) or ""), ""]
    return "\n".join(lines)


def _execution_module() -> str:
    introduction = "Call these on the master, from Jinja or with `salt-run salt.cmd`."
    lines = ["## Execution module", "", introduction, ""]
    for function in _public(SALT / "_modules" / "metalk8s_expand.py"):
        signature = f"metalk8s_expand.{function.name}({ast.unparse(function.args)})"
        summary = " ".join((ast.get_docstring(function) or "").split("\n\n")[0].split())
        lines.append(f"* `{signature}`: {summary}")
    return "\n".join([*lines, ""])


def _described(text: str) -> str:
    """Return a docstring as Markdown: its arguments as a list, and its example as a block."""
    text, _, example = text.partition("CLI Example:")
    text, _, sls = text.partition(".. code-block:: yaml")
    lines: list[str] = []
    for line in text.strip().splitlines():
        if re.fullmatch(r"[a-z_]+", line):
            lines.append(f"* `{line}`:")
        else:
            lines.append(("  " if line.startswith("    ") else "") + line.strip())
    commands = [line.strip() for line in example.splitlines() if line.strip().startswith("salt")]
    shown = re.sub(r"``([^`]+)``", r"`\1`", "\n".join(lines))
    if sls:
        shown = "\n".join([shown, "", "```yaml", textwrap.dedent(sls).strip(), "```"])
    return "\n".join([shown, "", "```text", *commands, "```"]) if commands else shown


def _pillar() -> str:
    rows, found = [], schema()
    for name, part in found["properties"].items():
        for path, entry, required in _keys((name,), part, found["$defs"], False):
            facts = [_kind(entry), *(["required"] if required else [])]
            if "default" in entry:
                facts.append(f"default {json.dumps(entry['default'])}".replace('"', ""))
            rows.append(
                (f"`{':'.join(path)}`", "; ".join(facts), str(entry.get("description", "")))
            )
    return (
        f"## Pillar\n\nKeys under `metalk8s_expand`.\n\n{_table(('Key', 'Value', 'Meaning'), rows)}"
    )


def _keys(
    path: tuple[str, ...], entry: Schema, definitions: Schema, required: bool
) -> Iterator[tuple[tuple[str, ...], Schema, bool]]:
    """Yield each key at and below this one with its path and its schema."""
    entry = _resolved(entry, definitions)
    is_map = "properties" not in entry and isinstance(entry.get("additionalProperties"), dict)
    if entry.get("description") or not (entry.get("properties") or is_map):
        yield path, entry, required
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


def _profiles() -> str:
    rows = []
    for profile in PROFILES.values():
        keys = {format_label_key(role): role for role in profile.roles}
        taints = ", ".join(keys.get(taint.key, taint.key) for taint in profile.taints)
        rows.append((f"`{profile.name}`", ", ".join(profile.roles), taints or "none"))
    return f"## Profiles\n\n{_table(('Profile', 'Roles', 'Taints (NoSchedule)'), rows)}"


def _checks() -> str:
    functions: dict[str, list[ast.FunctionDef]] = {}
    for name, check in findings.CHECKS.items():
        path = LIBRARY.parent / f"{check.__module__.replace('.', '/')}.py"
        local = {
            function.name: function
            for function in _tree(path).body
            if isinstance(function, ast.FunctionDef)
        }
        functions[name] = _called(local[check.__name__], local)
    rows = []
    for name, check in findings.CHECKS.items():
        text = " ".join((check.__doc__ or "").split("\n\n")[0].split()).removeprefix("Check that ")
        text = text.replace(", and that ", ", and ")
        severities, hints = _failures(functions[name], check.__globals__)
        read = {
            item.attr
            for function in functions[name]
            for item in ast.walk(function)
            if isinstance(item, ast.Attribute)
        }
        limits = [f"`{key}`" for key in RANGES if key in read or f"`{name}`" in DESCRIPTIONS[key]]
        rows.append(
            (
                f"`{name}`",
                severities,
                text[:1].upper() + text[1:],
                "<br>".join(map(_escape_markdown, hints)),
                ", ".join(limits),
            )
        )
    lines = [
        "## Preflight checks",
        "",
        "To skip a check, list its name in `preflight:skip`, either for all nodes or for one.",
        "In the fixes, a word in capitals stands for a value that the real message contains.",
        "",
    ]
    lines.append(_table(("Check", "Severity", "What it checks", "Fix", "Thresholds"), rows))
    limited = []
    for key, (least, most) in RANGES.items():
        value = getattr(Thresholds(), key)
        shown = (
            ", ".join(f"{role} {number}" for role, number in value.items())
            if isinstance(value, Mapping)
            else str(value)
        )
        limited.append((f"`{key}`", shown, f"{least} to {most}", DESCRIPTIONS[key]))
    lines += [
        "A finding's `code` is the name of its check, `CHECK-internal-error` after a bug,"
        f" `{deployment_checks.CHECK}` if a prepared host fails MetalK8s's own checks,"
        " or one of these:",
        ", ".join(f"`{code}`" for code in _list_finding_codes()) + ".",
        "",
        "Set these thresholds under `preflight:thresholds`.",
        "",
        _table(("Threshold", "Default", "Range", "Meaning"), limited),
    ]
    return "\n".join(lines)


def _list_finding_codes() -> list[str]:
    arguments = [
        keyword.value
        for path in (LIBRARY / "operations" / "preflight").rglob("*.py")
        for item in ast.walk(_tree(path))
        if isinstance(item, ast.Call) and ast.unparse(item.func) in ("CheckFailure", "Finding")
        for keyword in item.keywords
        if keyword.arg == "code"
    ]
    literals = {code for argument in arguments for code in _list_literals(argument)}
    return sorted({*literals, duplicates.COPY_CODE, duplicates.RETURNED_CODE})


def _escape_markdown(text: str) -> str:
    """Escape the characters of a shell command that Markdown would interpret."""
    return re.sub(r"[\\\[\]*<]", r"\\\g<0>", text)


def _called(start: ast.FunctionDef, local: Mapping[str, ast.FunctionDef]) -> list[ast.FunctionDef]:
    """Return the function and all functions of its file that it calls, directly or not."""
    reached = [start]
    for function in reached:
        for item in ast.walk(function):
            callee = local.get(ast.unparse(item.func)) if isinstance(item, ast.Call) else None
            if callee is not None and callee not in reached:
                reached.append(callee)
    return reached


def _failures(
    functions: Sequence[ast.FunctionDef], constants: Mapping[str, object]
) -> tuple[str, list[str]]:
    """Return with which severities a check can fail, and its hints."""
    severities: set[str] = set()
    hints: dict[str, None] = {}
    for function in functions:
        assigned = {
            target.id: item.value
            for item in ast.walk(function)
            if isinstance(item, ast.Assign)
            for target in item.targets
            # A hint that extends itself does so only in special cases.
            if isinstance(target, ast.Name) and f"Hint({target.id}," not in ast.unparse(item.value)
        }
        commands = {
            name: text
            for name, value in assigned.items()
            if isinstance(value, ast.Call) and (text := _text(value, constants))
        }
        for item in ast.walk(function):
            if not isinstance(item, ast.Call) or ast.unparse(item.func) != "CheckFailure":
                continue
            given = dict(zip(("found", "wanted", "hint", "severity"), item.args, strict=False))
            given.update({keyword.arg: keyword.value for keyword in item.keywords if keyword.arg})
            severity = ast.unparse(given["severity"]) if "severity" in given else "ERROR"
            severities.update(re.findall(r"ERROR|WARNING", severity) or ("ERROR", "WARNING"))
            hint = given["hint"]
            if isinstance(hint, ast.Name):
                hint = assigned.get(hint.id, hint)
            text = _text(hint, {**constants, **commands})
            if text:
                hints[text] = None
    return " or ".join(name.lower() for name in ("ERROR", "WARNING") if name in severities), list(
        hints
    )


def _text(value: ast.expr, constants: Mapping[str, object]) -> str:
    """Return the text of a string, hint or command. Variables are shown in capitals."""
    if isinstance(value, ast.Constant):
        return str(value.value)
    if isinstance(value, ast.JoinedStr):
        return "".join(_text(part, constants) for part in value.values)
    if isinstance(value, ast.FormattedValue):
        return _format_variable(value.value, constants)
    if isinstance(value, ast.Call):
        return _format_call(value, constants)
    return ""


def _format_call(call: ast.Call, constants: Mapping[str, object]) -> str:
    parts = [_text(part, constants) or _format_variable(part, constants) for part in call.args]
    match ast.unparse(call.func):
        case "Hint" | "Command":
            return "".join(parts)
        case "chain_commands":
            return chain_commands(*map(Command, parts)).text
        case "build_command":
            options = [f"{item.arg}={ast.unparse(item.value)}" for item in call.keywords]
            return build_command(*parts, *options).text
    return ""


def _format_variable(value: ast.expr, constants: Mapping[str, object]) -> str:
    expression = ast.unparse(value)
    if isinstance(constant := constants.get(expression), (str, Command, Hint)):
        return str(constant)
    names = re.findall(r"[a-z_]{2,}", expression)
    return names[-1].upper() if names else "VALUE"


def _ssh() -> str:
    rows = [
        (f"`{cause}`", re.sub(r"\{(\w+)\}", lambda name: name[1].upper(), str(hint)))
        for cause, hint in HINTS.items()
    ]
    text = "In the JSON output, the `cause` of an SSH error is one of these."
    return f"## SSH failures\n\n{text}\n\n{_table(('Cause', 'Fix'), rows)}"


def _errors() -> str:
    codes, retries, rows = {"Exception": "1"}, {"Exception": "no"}, []
    for path in dict.fromkeys([LIBRARY / "platform" / "errors.py", *sorted(LIBRARY.rglob("*.py"))]):
        for item in ast.walk(_tree(path)):
            base = (
                ast.unparse(item.bases[0]) if isinstance(item, ast.ClassDef) and item.bases else ""
            )
            if not isinstance(item, ast.ClassDef) or item.name.startswith("_") or base not in codes:
                continue
            if base == "Exception" and item.name != "ExpandError":
                continue  # Such a class never leaves its module.
            values = dict(_assigned(item))
            codes[item.name] = values.get("retcode", codes[base])
            retries[item.name] = {"True": "yes", "False": "no"}.get(
                values.get("retry", ""), retries[base]
            )
            code = f"`{ast.literal_eval(values['code'])}`" if "code" in values else ""
            rows.append((codes[item.name], f"`{item.name}`", code, retries[item.name]))
    rows.sort(key=lambda row: int(row[0]))
    introduction = (
        "An error's `type` is its class, and its `code` identifies the cause. Programs should use"
        " these, because the wording of messages can change. *Retry* says whether the same command"
        " may succeed later without any change."
    )
    table = _table(("[Exit code](recover.md#exit-codes)", "Class", "General code", "Retry"), rows)
    specific = ", ".join(f"`{code}`" for code in list_error_codes())
    return (
        f"## Errors\n\n{introduction}\n\n{table}\n\nMost errors have a more specific code:"
        f" {specific}.\n"
    )


def list_error_codes() -> list[str]:
    """Return the codes of individual errors, by scanning the source for ``code = "…"``."""
    codes = set()
    for path in (*LIBRARY.rglob("*.py"), *PLUGINS_OUTSIDE_LIBRARY):
        # Findings of the preflight have codes of their own.
        if "checks" in path.parts or path.name in ("errors.py", "findings.py"):
            continue
        for node in ast.walk(_tree(path)):
            is_argument = isinstance(node, ast.keyword) and str(node.arg).endswith("code")
            is_variable = isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "code"
            if isinstance(node, (ast.keyword, ast.Assign)) and (is_argument or is_variable):
                codes.update(_list_literals(node.value))
            elif isinstance(node, ast.arguments):
                for parameter, default in zip(node.args[::-1], node.defaults[::-1], strict=False):
                    if parameter.arg.endswith("code"):
                        codes.update(filter(None, _list_literals(default)))
    return sorted(codes)


def _list_literals(value: ast.expr) -> list[str]:
    if isinstance(value, ast.IfExp):
        return _list_literals(value.body) + _list_literals(value.orelse)
    if isinstance(value, ast.Constant) and isinstance(value.value, str):
        return [value.value]
    return []


def _assigned(item: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for line in item.body:
        if isinstance(line, ast.AnnAssign) and line.value is not None:
            yield ast.unparse(line.target), ast.unparse(line.value)
        elif isinstance(line, ast.Assign):
            yield ast.unparse(line.targets[0]), ast.unparse(line.value)


def _steps() -> str:
    text = (
        "A node goes through only the steps that it needs, in this order. `check_ssh` and"
        " `preflight` run on all hosts before any host is changed."
    )
    parts = [f"## Steps\n\n{text}\n"]
    for command, steps in (("expand", EXPANSION_STEPS), ("remove_node", REMOVAL_STEPS)):
        rows = [(f"`{step.name}`", step.purpose) for step in steps]
        parts.append(_table((f"Step of `{command}`", "Result"), rows))
    return "\n".join(parts)


def _events() -> str:
    made = {
        "a run has acquired the lock": events.build_start_event("RUN", "", ""),
        "a step starts, finishes or fails": events.build_step_event(
            "RUN", "NODE", "STEP", StepState.STARTED
        ),
        "a run releases the lock": events.build_end_event("RUN", "", "", 0.0, 0, None),
    }
    rows = [
        (f"`{tag}`", when, ", ".join(f"`{key}`" for key in data))
        for when, (tag, data) in made.items()
    ]
    return f"## Events\n\n{_table(('Tag', 'When', 'Keys'), rows)}"


def _paths() -> str:
    return "## Paths that a removal wipes\n\n" + "".join(
        f"* `{path}`\n" for path in reset_host.PATHS
    )


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    for row in rows:
        cells = (
            re.sub(r"``([^`]+)``", r"`\1`", " ".join(cell.split())).replace("|", "\\|")
            for cell in row
        )
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join([*lines, ""])


def _public(path: Path) -> list[ast.FunctionDef]:
    return [
        item
        for item in _tree(path).body
        if isinstance(item, ast.FunctionDef) and not item.name.startswith("_")
    ]


def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


if __name__ == "__main__":
    for path, text in written().items():
        path.write_text(text, encoding="utf-8")
        print(f"wrote {path}")

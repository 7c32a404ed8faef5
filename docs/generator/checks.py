"""Render the preflight checks, with the severities, hints and thresholds in their source."""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping, Sequence

from docs.generator.markdown import escape_markdown, format_table
from docs.generator.source import LIBRARY, parse_file
from metalk8s_expand.cluster.config.thresholds import DESCRIPTIONS, RANGES, Thresholds
from metalk8s_expand.operations.preflight import findings
from metalk8s_expand.platform.hints import Command, Hint, build_command, chain_commands


def describe_requirement(name: str) -> str:
    """Return what a check requires, from its docstring, to follow "Check that"."""
    summary = (findings.CHECKS[name].__doc__ or "").split("\n\n")[0]
    return " ".join(summary.split()).removeprefix("Check that ").replace(", and that ", ", and ")


def render_checks() -> str:
    functions: dict[str, list[ast.FunctionDef]] = {}
    for name, check in findings.CHECKS.items():
        path = LIBRARY.parent / f"{check.__module__.replace('.', '/')}.py"
        local = {
            function.name: function
            for function in parse_file(path).body
            if isinstance(function, ast.FunctionDef)
        }
        functions[name] = _called(local[check.__name__], local)
    rows = []
    for name, check in findings.CHECKS.items():
        text = describe_requirement(name)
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
                "<br>".join(map(escape_markdown, hints)),
                ", ".join(limits),
            )
        )
    lines = [
        "## Preflight checks",
        "",
        "To skip a check, list its name in `preflight:skip`, either for all nodes or for one.",
        "In the fixes, a word in capitals stands for a value that the real message contains.",
        "Some checks have [limits](preflight.md#limits-of-the-checks).",
        "",
    ]
    lines.append(format_table(("Check", "Severity", "What it checks", "Fix", "Thresholds"), rows))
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
        "### Thresholds",
        "",
        "Set these under `preflight:thresholds`.",
        "",
        format_table(("Threshold", "Default", "Range", "Meaning"), limited),
    ]
    return "\n".join(lines)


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

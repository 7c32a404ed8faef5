"""Render ``docs/reference.md``."""

from __future__ import annotations

import ast
import re
import textwrap

from docs.generator.checks import render_checks
from docs.generator.json_output import render_json
from docs.generator.markdown import GENERATED_NOTICE, format_table
from docs.generator.pillar import render_keys
from docs.generator.source import ROOT, SALT, list_public_functions
from docs.generator.tables import (
    render_master_options,
    render_ports,
    render_profiles,
    render_versions,
)
from metalk8s_expand.operations.expansion.steps import EXPANSION_STEPS
from metalk8s_expand.operations.reboot.steps import REBOOT_STEPS
from metalk8s_expand.operations.removal.steps import REMOVAL_STEPS
from metalk8s_expand.platform.remote import reset_host
from metalk8s_expand.runs.output import events
from metalk8s_expand.runs.output.events import StepState

PAGE = ROOT / "docs" / "reference.md"
HEAD = f"""\
# Reference

{GENERATED_NOTICE}

[Functions](#functions) · [Pillar](#pillar) · [Profiles](#profiles) ·
[Master options](#master-options) · [Supported versions](#supported-versions) · [Ports](#ports) ·
[Preflight checks](#preflight-checks) · [States](#states) · [Execution module](#execution-module) ·
[Steps](#steps) · [Events](#events) · [JSON](#json) ·
[Paths that a removal wipes](#paths-that-a-removal-wipes) · [Exit codes and errors](errors.md)

A colon in the name of a key stands for nesting: write `preflight:skip` as `skip:` indented below
`preflight:`, never as one key.
"""


def render_page() -> str:
    sections = (
        _functions, render_keys, render_profiles, render_master_options, render_versions,
        render_ports, render_checks, _states, _execution_module, _steps, _events, render_json,
        _paths,
    )  # fmt: skip
    return "\n".join([HEAD, *(render() for render in sections)])


def _functions() -> str:
    lines = ["## Functions", ""]
    lines += [
        "Call these with `metalk8s-expand NAME` on the bootstrap node, or with",
        "`salt-run metalk8s_expand.NAME` in the Salt master's container.",
        "",
    ]
    for function in list_public_functions(SALT / "_runners" / "metalk8s_expand.py"):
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
    for function in list_public_functions(SALT / "_states" / "metalk8s_expand.py"):
        signature = f"metalk8s_expand.{function.name}({ast.unparse(function.args)})"
        lines += [f"`{signature}`", "", _described(ast.get_docstring(function) or ""), ""]
    return "\n".join(lines)


def _execution_module() -> str:
    introduction = "Call these on the master, from Jinja or with `salt-run salt.cmd`."
    lines = ["## Execution module", "", introduction, ""]
    for function in list_public_functions(SALT / "_modules" / "metalk8s_expand.py"):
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


def _steps() -> str:
    text = (
        "A node goes through only the steps that it needs, in this order. `check_ssh` and"
        " `preflight` run on all hosts before any host is changed."
    )
    parts = [f"## Steps\n\n{text}\n"]
    for command, steps in (
        ("expand", EXPANSION_STEPS),
        ("reboot_node", REBOOT_STEPS),
        ("remove_node", REMOVAL_STEPS),
    ):
        rows = [(f"`{step.name}`", step.purpose) for step in steps]
        parts.append(format_table((f"Step of `{command}`", "Purpose"), rows))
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
    return f"## Events\n\n{format_table(('Tag', 'When', 'Keys'), rows)}"


def _paths() -> str:
    return "## Paths that a removal wipes\n\n" + "".join(
        f"* `{path}`\n" for path in reset_host.PATHS
    )

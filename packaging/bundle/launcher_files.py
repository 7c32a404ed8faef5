"""Generate the ``metalk8s-expand`` command and its bash completion from the runner's source.

The help is built in, so that it needs neither root nor a running Salt master.
"""

from __future__ import annotations

import ast
import itertools
import textwrap
from collections.abc import Sequence
from pathlib import Path

from bundle.launcher import NAME, RUNNER, SALT_PROGRAMS
from installer import paths

WIDTH = 80
# What a function with **kwargs needs to know about an undeclared node.
NODE_ARGUMENTS = ("address", "labels", "preflight", "profile", "roles", "ssh", "taints", "version")
# A default of None does not show that these are flags.
OPTIONAL_FLAGS = ("probe",)
# The functions by task, the everyday ones first.
SUMMARIES = {
    "Add, reboot, replace and remove nodes": {
        "plan": "Preview what expand would do",
        "prepare": "Install the software on new hosts ahead of time",
        "expand": "Add the declared nodes, or resume adding them",
        "add_node": "Add one node, which need not be declared",
        "reboot_node": "Drain, patch and reboot nodes, one at a time",
        "replace_node": "Replace a dead or working node",
        "remove_node": "Drain and remove nodes, and wipe their hosts",
    },
    "Watch and troubleshoot": {
        "status": "Show the cluster, its nodes and recent runs",
        "health": "Check that the cluster and its nodes work",
        "report": "Show the report of a past run",
        "logs": "Show a node's latest log lines",
        "stop": "Stop the active run after its current steps",
    },
    "Check new hosts": {
        "host_keys": "Show the SSH host keys to declare",
        "check_ssh": "Test the SSH login",
        "preflight": "Check that hosts meet the requirements",
    },
    "Queue nodes, as the reactor does": {
        "request": "Queue a declared node",
        "work": "Add the queued nodes",
    },
    "Advanced": {
        "declare": "Generate a declaration from the existing Nodes",
        "manifest": "Print a node's Node manifest",
        "register": "Create or update a Node without deploying it",
        "trees": "Show where the extension is installed",
    },
}
OVERVIEW = """\
usage: {name} FUNCTION [NODES] [OPTION ...]
       {name} FUNCTION --help
       {name} {programs} ...
       {name} --version

Add, replace and remove the nodes of a MetalK8s cluster. This command runs
salt-run {runner}.FUNCTION, or another Salt program, in the Salt master's
container. It takes salt-run's options, such as --out=json and -l debug.
Write arguments as --dry-run --max-parallel 3, or dry_run=True max_parallel=3.
A function's name may have hyphens too: remove-node is remove_node.

{functions}

Declare the nodes in {pillar_dir}/metalk8s_expand.sls.
The manual is in {install_dir}/{version}-*/docs."""


def collect_files(root: Path, version: str) -> dict[str, bytes]:
    """Return the two files, by their paths in the archive."""
    runner = ast.parse((root / f"salt/_runners/{RUNNER}.py").read_bytes())
    functions = [
        node
        for node in runner.body
        if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")
    ]
    functions.sort(key=lambda function: function.name)
    tables: dict[str, dict[str, object]] = {
        "FUNCTION_HELP: Dict[str, str]": {each.name: _format_help(each) for each in functions},
        "FUNCTION_ARGUMENTS: Dict[str, Dict[str, bool]]": {
            each.name: {name: bool(values) for name, values in _list_arguments(each).items()}
            for each in functions
        },
    }
    completions = "".join(
        f"        [{each.name}]='{' '.join(_list_completions(each))}'\n" for each in functions
    )

    launcher = (root / "packaging/bundle/launcher.py").read_text(encoding="utf-8")
    for variable, table in tables.items():
        entries = "".join(f"    {name!r}: {value!r},\n" for name, value in table.items())
        launcher = launcher.replace(f"{variable} = {{}}", f"{variable} = {{\n{entries}}}")
    for name, value in (("VERSION", version), ("OVERVIEW", _format_overview(version))):
        launcher = launcher.replace(f'{name} = ""', f"{name} = {value!r}", 1)
    completion = (root / "packaging/bundle/completion.bash").read_text(encoding="utf-8")
    completion = completion.replace("arguments=()", f"arguments=(\n{completions}    )", 1)
    # In the C locale, Python 3.6 can only print ASCII.
    return {paths.LAUNCHER: launcher.encode("ascii"), paths.COMPLETION: completion.encode()}


def _format_overview(version: str) -> str:
    name_width = max(len(name) for group in SUMMARIES.values() for name in group)
    sections = []
    for title, group in SUMMARIES.items():
        rows = [f"  {name:{name_width}}  {summary}" for name, summary in group.items()]
        sections.append("\n".join([f"{title}:", *rows]))
    return OVERVIEW.format(
        name=NAME,
        runner=RUNNER,
        programs="|".join(SALT_PROGRAMS),
        functions="\n\n".join(sections),
        pillar_dir=paths.PILLAR_DIR,
        install_dir=paths.INSTALL_DIR,
        version=version,
    )


def _format_help(function: ast.FunctionDef) -> str:
    description, _, examples = _read_docstring(function).partition("CLI Example:")
    words = [argument.arg.upper() for argument in _list_required(function)]
    arguments = _list_arguments(function)
    lines = [" ".join(["usage:", NAME, function.name, *words, "[OPTION ...]"]), ""]
    for paragraph in description.strip().split("\n\n"):
        # In a list of arguments, the names alternate with their indented descriptions.
        for is_indented, group in itertools.groupby(paragraph.splitlines(), _is_indented):
            text = " ".join(group)
            if text in arguments:
                text = ", ".join(_list_spellings(text, arguments[text], "VALUE"))
            lines.append(_wrap(text, "    " if is_indented else ""))
        lines.append("")
    lines += ["Examples:", *filter(_is_indented, examples.splitlines())]
    return "\n".join(lines)


def _list_arguments(function: ast.FunctionDef) -> dict[str, list[bool]]:
    """Map each flag to its non-default values, and every other argument to an empty list."""
    required = _list_required(function)
    arguments: dict[str, list[bool]] = {argument.arg: [] for argument in required}
    for position, argument in enumerate(function.args.args[len(required) :]):
        default = getattr(function.args.defaults[position], "value", None)
        is_flag = isinstance(default, bool) or argument.arg in OPTIONAL_FLAGS
        arguments[argument.arg] = [value for value in (True, False) if is_flag and value != default]
    for name in NODE_ARGUMENTS if function.args.kwarg else ():
        arguments.setdefault(name, [])
    return arguments


def _list_spellings(name: str, flag_values: Sequence[bool], placeholder: str = "") -> list[str]:
    """Return an argument as options, and in the form of salt-run."""
    option = name.replace("_", "-")
    if not flag_values:
        return [f"--{option} {placeholder}".rstrip(), f"{name}={placeholder}"]
    options = [f"--{option}" if value else f"--no-{option}" for value in flag_values]
    return options + [f"{name}={value}" for value in flag_values]


def _list_completions(function: ast.FunctionDef) -> list[str]:
    arguments = _list_arguments(function)
    return [word for name in arguments for word in _list_spellings(name, arguments[name])]


def _list_required(function: ast.FunctionDef) -> list[ast.arg]:
    return function.args.args[: len(function.args.args) - len(function.args.defaults)]


def _read_docstring(function: ast.FunctionDef) -> str:
    text = (ast.get_docstring(function) or "").replace("``", "`").replace("…", "...")
    text = text.replace("\nkwargs\n", "\nother arguments\n")
    return text.replace(f"salt-run {RUNNER}.", f"{NAME} ")


def _is_indented(line: str) -> bool:
    return line.startswith(" ")


def _wrap(text: str, prefix: str) -> str:
    return textwrap.fill(
        " ".join(text.split()),
        WIDTH,
        initial_indent=prefix,
        subsequent_indent=prefix,
        break_on_hyphens=False,
    )

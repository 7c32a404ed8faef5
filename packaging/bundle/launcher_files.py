"""Generate the ``metalk8s-expand`` command and its bash completion from the runner's source.

The help is built in, so that it needs neither root nor a running Salt master.
"""

from __future__ import annotations

import ast
import itertools
import re
import textwrap
from collections.abc import Sequence
from pathlib import Path

from bundle.launcher import NAME, RUNNER, SALT_PROGRAMS
from installer import paths

WIDTH = 80
# What a function with **kwargs needs to know about an undeclared node.
NODE_ARGUMENTS = ("profile=", "address=")
OVERVIEW = """\
usage: {name} FUNCTION [NODES] [ARGUMENT=VALUE ...] [OPTION ...]
       {name} FUNCTION --help
       {name} {programs} ...
       {name} --version

Add, replace and remove the nodes of a MetalK8s cluster. This command runs
salt-run {runner}.FUNCTION, or another Salt program, in the Salt master's
container. It takes salt-run's options, such as --out=json and -l debug.

Functions:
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
        "FUNCTION_ARGUMENTS: Dict[str, List[str]]": {
            each.name: _list_arguments(each) for each in functions
        },
    }
    completions = "".join(
        f"        [{each.name}]='{' '.join(_list_completions(each))}'\n" for each in functions
    )

    launcher = (root / "packaging/bundle/launcher.py").read_text(encoding="utf-8")
    for variable, table in tables.items():
        entries = "".join(f"    {name!r}: {value!r},\n" for name, value in table.items())
        launcher = launcher.replace(f"{variable} = {{}}", f"{variable} = {{\n{entries}}}")
    for name, value in (("VERSION", version), ("OVERVIEW", _format_overview(functions, version))):
        launcher = launcher.replace(f'{name} = ""', f"{name} = {value!r}", 1)
    completion = (root / "packaging/bundle/completion.bash").read_text(encoding="utf-8")
    completion = completion.replace("arguments=()", f"arguments=(\n{completions}    )", 1)
    # In the C locale, Python 3.6 can only print ASCII.
    return {paths.LAUNCHER: launcher.encode("ascii"), paths.COMPLETION: completion.encode()}


def _format_overview(functions: Sequence[ast.FunctionDef], version: str) -> str:
    name_width = max(len(function.name) for function in functions)
    rows = []
    for function in functions:
        first_sentence = re.split(r"\.\s", _read_docstring(function))[0]
        rows.append(_wrap(first_sentence, f"  {function.name:{name_width}}  "))
    return OVERVIEW.format(
        name=NAME,
        runner=RUNNER,
        programs="|".join(SALT_PROGRAMS),
        functions="\n".join(rows),
        pillar_dir=paths.PILLAR_DIR,
        install_dir=paths.INSTALL_DIR,
        version=version,
    )


def _format_help(function: ast.FunctionDef) -> str:
    description, _, examples = _read_docstring(function).partition("CLI Example:")
    words = [argument.arg.upper() for argument in _list_required(function)]
    if _list_completions(function):
        words.append("[ARGUMENT=VALUE ...]")
    lines = [" ".join(["usage:", NAME, function.name, *words, "[OPTION ...]"]), ""]
    for paragraph in description.strip().split("\n\n"):
        # In a list of arguments, the names alternate with their indented descriptions.
        for is_indented, group in itertools.groupby(paragraph.splitlines(), _is_indented):
            lines.append(_wrap(" ".join(group), "    " if is_indented else ""))
        lines.append("")
    lines += ["Examples:", *filter(_is_indented, examples.splitlines())]
    return "\n".join(lines)


def _list_arguments(function: ast.FunctionDef) -> list[str]:
    required = [argument.arg for argument in _list_required(function)]
    return required + [word.partition("=")[0] for word in _list_completions(function)]


def _list_completions(function: ast.FunctionDef) -> list[str]:
    """Return ``name=`` for each optional argument. A flag has the opposite of its default."""
    optional = function.args.args[len(_list_required(function)) :]
    words = []
    for position, argument in enumerate(optional):
        default = getattr(function.args.defaults[position], "value", None)
        words.append(f"{argument.arg}={not default if isinstance(default, bool) else ''}")
    if function.args.kwarg:
        words += NODE_ARGUMENTS
    return words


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
        subsequent_indent=" " * len(prefix),
        break_on_hyphens=False,
    )

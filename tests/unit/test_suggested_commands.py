"""Every runner command that the source suggests names a function and arguments that exist."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.documented import ROOT
from tests.fakes.runner import load_runner

pytestmark = pytest.mark.heavy

RUNNER = load_runner({}, None)
# The keys of a node's entry in the pillar, which the functions with **kwargs accept.
NODE_KEYS = {"address", "labels", "preflight", "profile", "roles", "ssh", "taints", "version"}
# Stands for a value that is only known at run time.
VALUE = "VALUE"
# A command ends at punctuation. Arguments may follow one positional argument.
COMMAND = re.compile(
    r"salt-run (?:--\S+ )*metalk8s_expand\.([a-z_]+)((?: [^\s=;,`]+(?= \w+=))?(?: \w+=[^\s;`]*)*)"
)


class Suggestion(NamedTuple):
    function: str
    keywords: tuple[str, ...]


def find_in_text(text: str) -> Iterator[Suggestion]:
    for function, arguments in COMMAND.findall(text):
        yield Suggestion(function, tuple(re.findall(r" (\w+)=", arguments)))


def find_in_call(call: ast.Call) -> Iterator[Suggestion]:
    """Yield the command that a call of one of the functions that format commands builds."""
    keywords = tuple(keyword.arg for keyword in call.keywords if keyword.arg)
    name = ast.unparse(call.func)
    if name in ("build_command", "hints.build_command"):
        if isinstance(call.args[0], ast.Constant):
            yield Suggestion(str(call.args[0].value), keywords)
    elif name.endswith(".build_command"):
        # The methods of RemovalPlan and RemovalOptions.
        yield Suggestion("remove_node", keywords)
    elif name.endswith(".command"):
        # NodeSpec.command chooses between these two.
        yield Suggestion("expand", keywords)
        yield Suggestion("add_node", keywords)


def find_in_python(source: str) -> Iterator[Suggestion]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            yield from find_in_call(node)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from find_in_text(node.value)
        elif isinstance(node, ast.JoinedStr):
            parts = [
                part.value if isinstance(part, ast.Constant) else VALUE for part in node.values
            ]
            yield from find_in_text("".join(map(str, parts)))


def find_in_file(path: Path) -> Iterator[Suggestion]:
    text = path.read_text(encoding="utf-8")
    return find_in_python(text) if path.suffix == ".py" else find_in_text(text)


def is_valid(suggestion: Suggestion) -> bool:
    function = getattr(RUNNER, suggestion.function, None)
    if not inspect.isfunction(function):
        return False
    parameters = set(inspect.signature(function).parameters)
    if "kwargs" in parameters:
        parameters |= NODE_KEYS
    return parameters.issuperset(suggestion.keywords)


def test_suggested_functions_and_arguments_exist() -> None:
    suggestions = [
        (str(path.relative_to(ROOT)), suggestion)
        for directory in ("salt", "packaging", "pillar")
        for pattern in ("*.py", "*.sls", "*.j2")
        for path in (ROOT / directory).rglob(pattern)
        for suggestion in find_in_file(path)
    ]

    assert len(suggestions) > 50, "the search no longer recognizes how commands are written"
    assert [
        (path, suggestion) for path, suggestion in suggestions if not is_valid(suggestion)
    ] == []


@pytest.mark.parametrize(
    "source",
    [
        '"run: salt-run metalk8s_expand.repair w-1"',
        'f"run: salt-run metalk8s_expand.expand {name} force=True; then wait"',
        '("run: salt-run" " metalk8s_expand.stop now=True")',
        'build_command("add_node", name, adress=address)',
        "node.command(force=True)",
        "plan.build_command(redeploy=True)",
    ],
)
def test_wrong_suggestion_is_detected(source: str) -> None:
    assert not all(map(is_valid, find_in_python(source)))

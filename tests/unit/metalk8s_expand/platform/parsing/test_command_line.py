"""Test that the shell and Salt read a command line as the values that it was made of."""

from __future__ import annotations

import ast
import inspect
import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import salt.utils.args
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.platform.messages import build_command
from tests import extension

RUNNER = extension.load("runners", "metalk8s_expand")

# Digits, and the letters of words and numbers of YAML, are more frequent than others.
NAMES = st.text("0123456789abcdefxnouylrtse.-_", min_size=1, max_size=8)
TEXTS = st.text("0123456789 .:,'\"[]{}&*!|>%@`$\\~-=aeno", min_size=1, max_size=12)


def read(command: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the function's arguments as ``salt-run`` hands them over."""
    program, function, *words = shlex.split(command)
    assert (program, function) == ("salt-run", "metalk8s_expand.expand")
    values: list[Any] = []
    named: dict[str, Any] = {}
    for item in salt.utils.args.parse_input(words):
        if isinstance(item, dict) and item.pop("__kwarg__", False):
            named.update(item)
        else:
            values.append(item)
    return values, named


@given(NAMES)
def test_name_survives_the_shell_and_salt(name: str) -> None:
    assert read(build_command("expand", name, nodes=name).text) == ([name], {"nodes": name})


@given(TEXTS)
def test_text_survives_the_shell_and_salt(text: str) -> None:
    assert read(build_command("expand", label=text).text)[1] == {"label": text}


@pytest.mark.parametrize("value", [True, False, 3, 0.5, ["a", "0012"], {"port": 22, "user": "on"}])
def test_value_of_other_type_survives_the_shell_and_salt(value: Any) -> None:
    assert read(build_command("expand", ssh=value, absent=None).text) == ([], {"ssh": value})


def test_plain_words_have_no_quotes() -> None:
    line = build_command("add_node", "worker-9", address="192.0.2.9", redeploy=True).text
    assert line == "salt-run metalk8s_expand.add_node worker-9 address=192.0.2.9 redeploy=True"


@pytest.mark.parametrize("glob", ["*", "*-1", "w-*", "w-[1-3],cp-?"])
def test_glob_is_quoted_only_for_the_shell(glob: str) -> None:
    line = build_command("expand", glob).text
    assert line.endswith(f" '{glob}'")
    assert read(line) == ([glob], {})


def parameters(function: str) -> set[str]:
    """Return the arguments of a function of the runner, and ``**`` if it takes others."""
    parameters = inspect.signature(getattr(RUNNER, function)).parameters.values()
    names = {"**" if item.kind is item.VAR_KEYWORD else item.name for item in parameters}
    # The further arguments of add_node are the keys of a node.
    return names | ({"profile", "address"} if function == "add_node" else set())


def sources() -> Iterator[tuple[str, str]]:
    for path in sorted(extension.PACKAGE.rglob("*.py")):
        yield path.name, path.read_text(encoding="utf-8")


@pytest.mark.heavy
def test_suggested_commands_exist_with_their_arguments() -> None:
    """An operator types them as a message shows them."""
    wrong = []
    for name, source in sources():
        for call in ast.walk(ast.parse(source)):
            if (
                not isinstance(call, ast.Call)
                or getattr(call.func, "id", "") != build_command.__name__
            ):
                continue
            function = getattr(call.args[0], "value", "")
            given = {keyword.arg for keyword in call.keywords if keyword.arg}
            if function and not given <= parameters(function):
                wrong.append(f"{name}: {function} {given}")
        # The text of a command in a message, without the end of the sentence.
        for command in re.findall(r"salt-run metalk8s_expand\.(\w+(?: \w+=[A-Z]\w+)*)", source):
            function, *words = command.split(" ")
            given = {word.partition("=")[0] for word in words}
            if not hasattr(RUNNER, function) or not given <= parameters(function):
                wrong.append(f"{name}: {command}")
    assert wrong == []


def test_name_in_an_suggested_command_is_quoted_in_one_place() -> None:
    pattern = re.compile(r"salt-run metalk8s_expand\.\w+ \{(?!\{)")
    assert [name for name, source in sources() if pattern.search(source)] == []

"""The table of the steps, and the functions that do their work."""

from __future__ import annotations

import inspect

from metalk8s_expand.domain.steps import EXPANSION
from metalk8s_expand.expansion import steps as expansion


def test_steps_and_functions_have_the_same_names() -> None:
    functions = [
        name
        for name, value in vars(expansion).items()
        if inspect.isfunction(value) and value.__module__ == expansion.__name__ and name[0] != "_"
    ]
    assert sorted(functions) == sorted(step.name for step in EXPANSION if not step.beforehand)


def test_steps_have_one_order() -> None:
    assert [step.name for step in EXPANSION] == [
        "check_ssh", "preflight", "register", "reconnect", "prepare", "health", "deploy", "verify", "uncordon",
    ]  # fmt: skip

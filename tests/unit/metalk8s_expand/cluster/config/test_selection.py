"""Names, globs and profiles select declared nodes; a selection of no node is refused.

Such a selection never means all nodes or no work.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from metalk8s_expand.cluster.config import arguments as selection
from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.config.arguments import Selection
from metalk8s_expand.platform.errors import SettingsError

NODES = {
    "cp-1": "control-plane", "worker-1": "worker", "worker-2": "worker", "gpu-1": "gpu", "infra-1": "infra", "7": "worker",
}  # fmt: skip
DECLARED = settings.parse(
    {
        "defaults": {"version": "2.0"},
        "profiles": {"gpu": {"roles": ["node"]}, "idle": {"roles": ["node"]}},
        "nodes": {
            **{
                name: {"profile": profile, "address": f"192.0.2.{n}"}
                for n, (name, profile) in enumerate(NODES.items(), 1)
            },
            "own-1": {"roles": ["node"], "address": "192.0.2.9"},
        },
    }
)


def chosen(nodes: Any = None, profiles: Any = None) -> Any:
    return selection.parse_selection(nodes, profiles).resolve(DECLARED)


@pytest.mark.parametrize(
    ("nodes", "wanted"),
    [
        (None, None),
        ("worker-1", ("worker-1",)),
        ("worker-2, worker-1,worker-2", ("worker-1", "worker-2")),
        (["worker-2", "cp-1"], ("cp-1", "worker-2")),
        (("worker-2",), ("worker-2",)),
        ({"worker-2"}, ("worker-2",)),
        ("worker-1,", ("worker-1",)),
        ("\ufeffworker-1\r\nworker-2\r\n", ("worker-1", "worker-2")),
        ("worker-1\u00a0 cp-1", ("cp-1", "worker-1")),
        (["7"], ("7",)),
        ("worker-*", ("worker-1", "worker-2")),
        ("worker-?,infra-1", ("worker-1", "worker-2", "infra-1")),
        (["[cg]*-1"], ("cp-1", "gpu-1")),
        ("*", (*NODES, "own-1")),
        ("worker-1,worker-*", ("worker-1", "worker-2")),
    ],
)
def test_names_and_globs_select_nodes_in_declared_order(nodes: Any, wanted: Any) -> None:
    assert chosen(nodes) == wanted


@pytest.mark.parametrize(
    ("nodes", "profiles", "wanted"),
    [
        (None, "worker", ("worker-1", "worker-2", "7")),
        (None, "worker,gpu", ("worker-1", "worker-2", "gpu-1", "7")),
        (None, ["infra"], ("infra-1",)),
        ("*-1", "worker,infra", ("worker-1", "infra-1")),
        ("worker-2,cp-1", "worker", ("worker-2",)),
    ],
)
def test_profiles_narrow_the_selection(nodes: Any, profiles: Any, wanted: Any) -> None:
    assert chosen(nodes, profiles) == wanted


@pytest.mark.parametrize(
    ("nodes", "profiles", "code", "values", "hint"),
    [
        ("worker-9", None, "node-not-declared", ["worker-9"], "add_node worker-9"),
        ("wroker-1,b", None, "node-not-declared", ["wroker-1", "b"], "did you mean worker-1?"),
        ("worker-*,DB-*,x", None, "no-matching-node", ["x", "DB-*"], "declared: cp-1, worker-1"),
        (None, "wroker,gpu,idle", "no-matching-node", ["wroker", "idle"], "did you mean worker?"),
        ("cp-1,own-1", "worker,gpu", "no-matching-node", ["worker,gpu"], "omit either"),
        ("", None, "invalid-argument", [""], "omit it"),
        (None, [], "invalid-argument", ["[]"], "omit it"),
        (["cp-1", 12], True, "invalid-argument", [12, True], "two pairs of quotes"),
        ([None, ["a"]], {"a": 1}, "invalid-argument", [None, "['a']", "{'a': 1}"], "comma separated"),
    ],
)  # fmt: skip
def test_selection_of_no_node_is_rejected(
    nodes: Any, profiles: Any, code: str, values: list[object], hint: str
) -> None:
    with pytest.raises(SettingsError) as caught:
        chosen(nodes, profiles)
    error = json.loads(json.dumps(caught.value.as_dict()))
    assert (error["code"], [problem["value"] for problem in error["problems"]]) == (code, values)
    assert hint in error["text"]


@pytest.mark.parametrize(
    ("node", "limit"), [(None, 2), ("", 2), ("a,b*", 2), ("a,b,c", 2), ("a,b", 1), (["a"], 1)]
)
def test_argument_for_literal_names_rejects_anything_else(node: Any, limit: int) -> None:
    with pytest.raises(SettingsError) as caught:
        selection.parse_node_names(node, limit)
    assert caught.value.code == "invalid-argument"


@pytest.mark.parametrize(
    ("given", "single", "arguments"),
    [
        (Selection(), None, {}),
        (Selection(("a",)), "a", {"nodes": "a"}),
        (Selection(("a*",)), None, {"nodes": "a*"}),
        (Selection(("a", "b")), None, {"nodes": "a,b"}),
        (Selection(("a",), ("worker", "gpu")), None, {"nodes": "a", "profiles": "worker,gpu"}),
    ],
)
def test_selection_gives_its_arguments(given: Selection, single: Any, arguments: Any) -> None:
    assert (given.single, given.arguments()) == (single, arguments)


def test_description_of_many_nodes_is_short() -> None:
    text = str(Selection(tuple(f"n-{number}" for number in range(1000)), ("gpu",)))
    assert text.endswith("n-9 and 990 more, profile gpu")

"""Test the arguments from a command line or a pillar: each is parsed, or the error names it."""

from __future__ import annotations

import inspect
from dataclasses import asdict, dataclass, replace
from typing import Any

import pytest

from metalk8s_expand.cluster.config import arguments, settings
from metalk8s_expand.commands.boundary import OMITTED
from metalk8s_expand.operations.expansion.request import (
    ExpandOptions,
    ExpandRequest,
    PlanOptions,
    build_expand_command,
    build_single_node_request,
)
from metalk8s_expand.operations.removal.request import RemovalOptions
from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.runs.options import parse_options
from tests.fakes.runner import load_runner

DECLARED = settings.parse(
    {
        "defaults": {"version": "2.0"},
        "nodes": {
            "w-1": {"profile": "worker", "address": "192.0.2.1"},
            "w-2": {"profile": "worker", "address": "192.0.2.2"},
            "i-1": {"profile": "infra", "address": "192.0.2.3"},
        },
    }
)
W_9 = {"profile": "worker", "address": "192.0.2.9"}


@pytest.mark.parametrize(
    ("asked", "options", "words"),
    [
        (ExpandRequest.parse(), {}, "salt-run metalk8s_expand.expand"),
        (ExpandRequest.parse("w-1"), {}, "salt-run metalk8s_expand.expand w-1"),
        (build_single_node_request("w-1"), {}, "salt-run metalk8s_expand.add_node w-1"),
        (ExpandRequest.parse("w-1,w-2"), {}, "salt-run metalk8s_expand.expand nodes=w-1,w-2"),
        (
            ExpandRequest.parse("w-*", "worker"),
            {},
            "salt-run metalk8s_expand.expand 'nodes=w-*' profiles=worker",
        ),
        (
            ExpandRequest.parse(arguments={"max_parallel": 3}),
            {},
            "salt-run metalk8s_expand.expand max_parallel=3",
        ),
        (
            ExpandRequest.parse("w-1", arguments={"max_parallel": 3}),
            {"probe": True, "skip_failed": True, "wait_s": 600, "plan": "0123abcd"},
            "salt-run metalk8s_expand.expand nodes=w-1 max_parallel=3 skip_failed=True probe=True"
            " wait_s=600 plan=0123abcd",
        ),
        (
            ExpandRequest.parse("0012"),
            {"probe": True},
            """salt-run metalk8s_expand.expand "'0012'" probe=True""",
        ),
        (
            ExpandRequest.parse(
                "w-9",
                overrides={"profile": "worker", "roles": ["etcd"]},
                arguments={"max_parallel": 3},
            ),
            {"skip_failed": True},
            """salt-run metalk8s_expand.add_node w-9 profile=worker 'roles=["etcd"]'""",
        ),
    ],
)
def test_command_resumes_the_request_with_its_options(
    asked: ExpandRequest, options: dict[str, Any], words: str
) -> None:
    assert build_expand_command(asked, parse_options(ExpandOptions, options)).text == words


def test_max_parallel_is_a_whole_number_up_to_100() -> None:
    def resolve(value: Any) -> int:
        return (
            ExpandRequest.parse(arguments={"max_parallel": value}).resolve(DECLARED)[0].max_parallel
        )

    assert (resolve(1), resolve(100), DECLARED.max_parallel) == (1, 100, 10)
    for wrong in (101, "101", "2.5", 2.5, [], float("nan")):
        with pytest.raises(SettingsError, match="max_parallel: "):
            resolve(wrong)


@pytest.mark.parametrize(("nodes", "profiles"), [("w-*", None), ("w-9", "worker")])
def test_profile_argument_does_not_select_nodes(nodes: str, profiles: str | None) -> None:
    with pytest.raises(SettingsError, match="describe one node") as error:
        ExpandRequest.parse(nodes, profiles, W_9).resolve(DECLARED)

    assert "profiles=worker" in str(error.value.hint)


def test_profiles_is_not_an_argument_of_a_single_node() -> None:
    with pytest.raises(SettingsError, match=r"profiles: is an unknown key .*did you mean profile"):
        build_single_node_request("w-9", {"profiles": "worker"}).resolve(DECLARED)


class TestSavedPlan:
    """A request is completed from a saved plan, as JSON returns it."""

    def test_new_arguments_override_the_saved_plan(self) -> None:
        before = {"asked": ["w-1"], "max_parallel": 2, "declaration": {}}
        declared, names = (
            ExpandRequest.parse("i-1", arguments={"max_parallel": 5})
            .with_saved_plan(before)
            .resolve(DECLARED)
        )
        assert (names, declared.max_parallel) == (("i-1",), 5)
        assert (
            ExpandRequest.parse("i-1").with_saved_plan(before).resolve(DECLARED)[0].max_parallel
            == 2
        )

    def test_plan_saved_by_an_earlier_version_is_read(self) -> None:
        assert ExpandRequest.parse().with_saved_plan({"asked": ["w-1"]}).resolve(DECLARED)[1] == (
            "w-1",
        )

    def test_saved_data_holds_names_and_max_parallel(self) -> None:
        kept = ExpandRequest.parse("w-*", arguments={"max_parallel": 3}).to_saved(
            DECLARED, DECLARED.nodes
        )
        assert kept == {
            "asked": ("w-1", "w-2"),
            "max_parallel": 3,
            "declaration": {},
            "redeploy": False,
            "accept_loss": None,
            "drain_timeout_s": 600.0,
        }


@pytest.mark.parametrize("node", [None, True, ["w-1"], 1.5])
def test_single_node_argument_must_be_a_name(node: Any) -> None:
    with pytest.raises(SettingsError, match="node"):
        build_single_node_request(node)


def test_flags() -> None:
    arguments.validate_flags(probe=True, skip_failed=False)
    with pytest.raises(SettingsError) as error:
        arguments.validate_flags(probe="no", skip_failed=0, dry_run=True, preflight=None)
    found = {problem["path"]: problem["value"] for problem in error.value.as_dict()["problems"]}
    assert found == {"probe": "no", "skip_failed": 0, "preflight": None}


@pytest.mark.parametrize("wrong", [float("nan"), float("inf"), 10**400, []])
def test_seconds(wrong: Any) -> None:
    with pytest.raises(SettingsError, match="wait_s: "):
        arguments.parse_seconds("wait_s", wrong)
    assert arguments.parse_seconds("wait_s", 0.5) == 0.5


def test_all_wrong_arguments_are_named_at_once() -> None:
    with pytest.raises(SettingsError) as error:
        arguments.parse_all(
            lambda: ExpandRequest.parse(12, ["a", 3.5], arguments={"max_parallel": 0}),
            lambda: parse_options(ExpandOptions, {"plan": "x", "wait_s": "soon", "probe": "no"}),
        )
    text = str(error.value)
    for wrong in ("nodes: ", "profiles: ", "max_parallel: ", "plan: ", "wait_s: ", "probe: "):
        assert text.count(wrong) == 1, text


@pytest.mark.parametrize(
    ("function", "options", "request_arguments"),
    [
        ("expand", asdict(ExpandOptions()) | asdict(PlanOptions()), {"nodes", "profiles"}),
        ("remove_node", asdict(RemovalOptions()), {"node"}),
    ],
)
def test_runner_function_has_the_declared_options(function, options, request_arguments):
    signature = inspect.signature(getattr(load_runner({}, None), function))
    names = signature.parameters.keys() - {"kwargs", *request_arguments}
    declared = dict(options)
    declared.update(declared.pop("allowed", {}))
    declared = {name: OMITTED if value is None else value for name, value in declared.items()}
    assert {name: signature.parameters[name].default for name in names} == declared


def test_new_option_is_validated_and_suggested():
    @dataclass(frozen=True)
    class Extended(ExpandOptions):
        extra: bool = False

    options = parse_options(Extended, {"extra": True})
    assert build_expand_command(ExpandRequest(), options).text.endswith(" extra=True")
    with pytest.raises(SettingsError):
        parse_options(Extended, {"extra": "no"})


@pytest.mark.parametrize("name", [*asdict(ExpandOptions()), *asdict(PlanOptions())])
def test_resume_command_calls_add_node_if_it_has_the_option(name):
    def build(declaration):
        return declaration(**{name: True}) if hasattr(declaration, name) else declaration()

    request = replace(build_single_node_request("w-1"), options=build(PlanOptions))
    command = build_expand_command(request, build(ExpandOptions)).text

    parameters = inspect.signature(load_runner({}, None).add_node).parameters
    assert (".add_node " in command) == (name in parameters)


def test_removal_command_omits_defaults_and_keeps_false():
    @dataclass(frozen=True)
    class Extended(RemovalOptions):
        wipe: bool = True

    command = Extended(force=True, wipe=False, wait_s=5).build_command("w-1", force=False)

    assert command.text.split()[2:] == ["w-1", "wipe=False"]

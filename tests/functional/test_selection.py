"""A selection or an approval that gets lost on its way to the runner never selects every node."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from saltfactories.manager import FactoriesManager

from tests import extension, masters
from tests.fakes.runner import drifted
from tests.functional.expanding_master import ExpandingMaster

NODES = ("w-1", "w-2")
RUN_KEY = "metalk8s_expand_run"
EXPANDED = "metalk8s_expand.expanded"


@pytest.fixture
def master(salt_factories: FactoriesManager, tmp_path: Path) -> ExpandingMaster:
    """Return a master on which ``expand`` has to label each declared node."""
    master = ExpandingMaster(salt_factories, tmp_path, *map(drifted, NODES), own="")
    path = tmp_path / "pillar/declared.sls"
    pillar = json.loads(path.read_text())
    declared = pillar["metalk8s_expand"]
    declared["nodes"] = {name: declared["nodes"][name] for name in NODES}
    path.write_text(json.dumps(pillar))
    return master


def list_changed(master: ExpandingMaster) -> list[str]:
    return [name for name in NODES if master.label(name)]


def orchestrate(master: ExpandingMaster, sls: str, **options: Any) -> dict[str, Any]:
    """Return the results by state ID. As on MetalK8s, the saltenv is not the declaration's."""
    result = master.run("state.orchestrate", sls, saltenv="metalk8s-2.0", **options)
    [states] = result.data["data"].values()
    assert isinstance(states, dict), states
    return {state["__id__"]: state for state in states.values()}


def run_shipped_sls(master: ExpandingMaster, base: Path, in_file: str, **options: Any) -> Any:
    (base / "pillar/top.sls").write_text("base: {lab_master: [declared, run]}")
    (base / "pillar/run.sls").write_text(in_file)
    [state] = orchestrate(master, "metalk8s_expand.expand", **options).values()
    return state


def run_states(master: ExpandingMaster, base: Path, states: Any, **options: Any) -> dict[str, Any]:
    (base / "served/own.sls").write_text(json.dumps(states))
    return orchestrate(master, "own", **options)


@pytest.mark.parametrize(
    ("in_file", "on_command_line", "result", "changed"),
    [
        ({"nodes": "w-1", "dry_run": True}, None, None, []),
        ({"nodes": "w-1"}, {"accept_loss": ["ci-*"], "drain_timeout_s": 5}, True, ["w-1"]),
        pytest.param({"nodes": "w-1"}, {"nodes": "w-2"}, True, ["w-2"], marks=pytest.mark.slow),
        pytest.param(None, None, True, [*NODES], marks=pytest.mark.slow),
    ],
)
def test_sls_finds_its_arguments_beside_the_declaration(
    master, tmp_path, in_file, on_command_line, result, changed
) -> None:
    text = json.dumps({RUN_KEY: in_file} if in_file else {})
    options = {"pillar": {RUN_KEY: on_command_line}} if on_command_line else {}

    state = run_shipped_sls(master, tmp_path, text, **options)

    assert (state["result"], list_changed(master)) == (result, changed), state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "code"),
    [
        (f"{RUN_KEY}:\n", "invalid-argument"),
        (f"{RUN_KEY}: w-1\n", "invalid-argument"),
        (f"{RUN_KEY}:\n  nodes:\n", "invalid-argument"),
        (f"{RUN_KEY}:\n  name: w-1\n", "invalid-argument"),
        (f"{RUN_KEY}:\n  nodes: w-1\ndry_run: true\n", "pillar-invalid"),
    ],
)
def test_sls_rejects_broken_arguments(master, tmp_path, text, code) -> None:
    state = run_shipped_sls(master, tmp_path, text)

    assert (state["result"], list_changed(master)) == (False, []), state
    assert state["error"]["code"] == code


@pytest.mark.slow
def test_sls_fails_if_the_file_with_its_arguments_does_not_render(master, tmp_path) -> None:
    (tmp_path / "pillar/top.sls").write_text("base: {lab_master: [declared, run]}")
    (tmp_path / "pillar/run.sls").write_text(f"{RUN_KEY}: nodes: w-1\n")

    result = master.run("state.orchestrate", "metalk8s_expand.expand", saltenv="metalk8s-2.0")

    assert (result.returncode, list_changed(master)) == (1, [])


@pytest.mark.parametrize("test", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_state_rejects_a_lost_argument(master, tmp_path, test) -> None:
    lost = [{key: None} for key in ("nodes", "profiles", "plan", "dry_run")]
    lost += [{"nodes": []}, {"plan": ""}, {"dry_run": ""}]
    lost += [{"accept_loss": True}, {"drain_timeout_s": 0}]
    states = {f"Row {row}": {EXPANDED: [argument]} for row, argument in enumerate(lost)}
    states["w-1"] = {"metalk8s_expand.added": [{"plan": None}]}

    results = run_states(master, tmp_path, states, test=test)

    assert list_changed(master) == []
    assert [state["error"]["retcode"] for state in results.values()] == [2] * len(states)


def test_state_that_is_named_after_nodes_needs_a_selection(master, tmp_path) -> None:
    ambiguous = {name: {EXPANDED: []} for name in ("w-1", "W-1", "w-*", "w-1, w-2", "w-1,typo")}
    ambiguous["Add it"] = {EXPANDED: [{"name": "w-2"}, {"max_parallel": 1}]}
    clear = {
        "w-2": {EXPANDED: [{"nodes": "w-2"}]},
        "Add w-1 and the rest": {EXPANDED: [{"dry_run": True}]},
    }

    results = run_states(master, tmp_path, {**ambiguous, **clear})

    assert list_changed(master) == ["w-2"]
    assert {results[name]["error"]["code"] for name in ambiguous} == {"invalid-argument"}
    assert [results[name]["result"] for name in clear] == [True, None]


def test_drain_options_reach_the_saved_plan(master, tmp_path) -> None:
    options = [{"accept_loss": ["ci-*", "shop"]}, {"drain_timeout_s": "5"}]
    states = {"w-1": {"metalk8s_expand.added": options}, "All": {EXPANDED: options}}

    run_states(master, tmp_path, states, test=True)

    plans = [json.loads(path.read_text()) for path in tmp_path.rglob("metalk8s_expand/plan-*")]
    assert [(plan["accept_loss"], plan["drain_timeout_s"]) for plan in plans] == [
        ("ci-*,shop", 5)
    ] * 2


@pytest.mark.parametrize("argument", ["nodes=null", "profiles=null"])
def test_execution_module_rejects_null(master, argument) -> None:
    result = master.run("salt.cmd", "metalk8s_expand.check_ssh", argument)

    assert "CommandExecutionError" in result.stdout, result


@pytest.mark.slow
def test_state_on_the_masters_minion_reads_the_masters_pillar(master, tmp_path) -> None:
    config = {"id": "lab", "root_dir": str(tmp_path / "minion"), **extension.options()}
    (tmp_path / "conf/minion").write_text(json.dumps(config))
    salt_call = [sys.executable, "-c", "from salt.scripts import salt_call; salt_call()"]
    options = ["--local", f"--config-dir={tmp_path}/conf", "--out=json"]

    result = subprocess.run(
        [*salt_call, *options, "state.single", EXPANDED, "name=w-1"],
        cwd=tmp_path,
        env=extension.environment(extension.LIBRARY),
        capture_output=True,
        timeout=masters.LIMIT_S,
        check=False,
    )

    [state] = json.loads(result.stdout)["local"].values()
    assert state["error"]["code"] == "invalid-argument", state

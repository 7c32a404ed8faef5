"""Test how Salt reports each outcome of a runner, with and without ``runner_boundary``.

``ROWS`` lists the expected results.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from pytestshellutils.utils.processes import ProcessResult
from saltfactories.daemons.master import SaltMaster
from saltfactories.manager import FactoriesManager

from tests import extension, masters
from tests.functional.forked_run import run_forked

RUNNER = """
from metalk8s_expand.commands.boundary import runner_boundary
from metalk8s_expand.platform.errors import QuorumError

boundary = runner_boundary(lambda: __context__, lambda: __opts__)

def raw_ok(): return {"x": 1}
def raw_raises(): raise ValueError("v")
def raw_type_error(): raise TypeError("t")
def raw_returned(): return {"retcode": 3}
def raw_context():
    __context__["retcode"] = 3
    return {}
def raw_both():
    __context__["retcode"] = 3
    return {"retcode": 3}

@boundary
def ok(): return {"x": 1}
@boundary
def raises(): raise ValueError("v")
@boundary
def type_error(): raise TypeError("t")
@boundary
def returned(): return {"retcode": 3}
@boundary
def expand_error(): raise QuorumError("q", node="n")
@boundary
def missing_argument(name): return {}
"""

# For each runner function: the exit code of salt-run (several if Salt versions differ), and the
# result of the state that calls it in an orchestration.
ROWS: dict[str, tuple[set[int], bool]] = {
    "raw_ok": ({0}, True),
    "raw_raises": ({0, 1}, False),
    "raw_type_error": ({0}, True),
    "raw_returned": ({3}, True),
    "raw_context": ({0}, False),
    "raw_both": ({3}, False),
    "ok": ({0}, True),
    "raises": ({1}, False),
    "type_error": ({1}, False),
    "returned": ({3}, False),
    "expand_error": ({6}, False),
    "missing_argument": ({2}, False),
}
Run = Callable[..., ProcessResult]


@pytest.fixture(scope="module")
def master(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory
) -> SaltMaster:
    """Return a master with the runner ``outcomes``."""
    base = tmp_path_factory.mktemp("master")
    for name in ("runners", "states"):
        (base / name).mkdir()
    (base / "runners" / "outcomes.py").write_text(RUNNER)
    states = {f"row_{name}": {"salt.runner": [{"name": f"outcomes.{name}"}]} for name in ROWS}
    (base / "states" / "rows.sls").write_text(json.dumps(states))
    plugins = extension.options()
    plugins["runner_dirs"] = [*plugins.get("runner_dirs", []), str(base / "runners")]
    roots = {"base": [str(base / "states")]}
    return masters.master(salt_factories, base, plugins, file_roots=roots)


@pytest.fixture(scope="module")
def salt_run(master: SaltMaster) -> Run:
    """Return a function that starts the real program, which may print warnings when it exits."""

    def run(*arguments: str) -> ProcessResult:
        return master.salt_run_cli(timeout=masters.LIMIT_S).run(*arguments)

    return run


@pytest.fixture(scope="module")
def runs(master: SaltMaster) -> dict[str, ProcessResult]:
    return {name: run_forked(master, f"outcomes.{name}") for name in ROWS}


@pytest.fixture(scope="module")
def orchestrated(master: SaltMaster) -> dict[str, Any]:
    [states] = run_forked(master, "state.orchestrate", "rows").data["data"].values()
    return {state["__id__"].removeprefix("row_"): state["result"] for state in states.values()}


@pytest.mark.parametrize("name", ROWS)
def test_salt_run_returns_exit_code_of_outcome(runs: dict[str, ProcessResult], name: str) -> None:
    assert runs[name].returncode in ROWS[name][0], runs[name].stdout + runs[name].stderr


@pytest.mark.parametrize("name", ROWS)
def test_orchestration_state_has_result_of_outcome(orchestrated: dict[str, Any], name: str) -> None:
    assert orchestrated[name] is ROWS[name][1]


def test_error_is_one_json_document(runs: dict[str, ProcessResult]) -> None:
    document = runs["expand_error"].data
    assert document["error"]["node"] == "n"
    assert document["error"]["type"] == "QuorumError"


@pytest.mark.parametrize("output", ["json", "nested"])
def test_error_is_printed_once_and_logged_to_file(
    salt_run: Run, tmp_path: Path, output: str
) -> None:
    log = tmp_path / "log"
    levels = ("--log-level=warning", "--log-file-level=warning", f"--log-file={log}")
    result = salt_run("outcomes.expand_error", *levels, f"--out={output}")
    assert (result.returncode, result.stderr) == (6, "")
    assert "node n: q" in result.stdout
    assert "expand_error: node n: q" in log.read_text()
    assert "unclosed" not in log.read_text()


def test_unexpected_exception_shows_its_traceback(salt_run: Run) -> None:
    result = salt_run("outcomes.raises", "--log-level=warning")
    assert "Traceback" in result.stderr
    assert "unclosed" not in result.stderr


def test_unknown_argument_is_named(master: SaltMaster) -> None:
    result = run_forked(master, "outcomes.missing_argument", "n", "profile=worker", "nome=x")
    assert result.returncode == 2, result.stdout + result.stderr
    problems = result.data["error"]["problems"]
    assert [(problem["path"], problem["remedy"]) for problem in problems] == [
        ("profile", "known: name"), ("nome", "did you mean name? known: name"),
    ]  # fmt: skip

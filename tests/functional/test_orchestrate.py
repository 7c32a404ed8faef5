"""Run the SLS of the extension and an operator's SLS in real orchestrations.

The tests check changes, comments and the exit code of salt-run.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
from saltfactories.manager import FactoriesManager

from tests.fakes.runner import drifted, node
from tests.functional.expanding_master import ExpandingMaster

OURS = "metalk8s_expand.expand"


# An orchestration of an operator.
GROW = """
{% for node in ["w-1", "w-2"] %}
Add {{ node }}:
  metalk8s_expand.added:
    - name: {{ node }}
{% endfor %}

Check that they are healthy:
  salt.runner:
    - name: metalk8s_expand.health
    - nodes: w-*
    - require:
      - metalk8s_expand: Add w-1
      - metalk8s_expand: Add w-2
"""


class Outcome:
    """The result of ``salt-run state.orchestrate``: the exit code and the states in their order."""

    def __init__(self, master: ExpandingMaster, sls: str, asked: Any, test: bool) -> None:
        pillar_argument = {} if asked is None else {"pillar": {"metalk8s_expand_run": asked}}
        result = master.run("state.orchestrate", sls, test=test, **pillar_argument)
        self.code, self.stderr = result.returncode, result.stderr
        assert result.data, result
        [states] = result.data["data"].values()
        self.ran = sorted(states.values(), key=lambda state: int(state["__run_num__"]))


@pytest.fixture(scope="module")
def outcomes(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str], tuple[Outcome, str]]:
    """Return a function that runs an orchestration once.

    It returns the result, and the version of w-1 after it.
    """
    cases: dict[str, tuple[str, Any, bool]] = {
        "seen": (OURS, {"nodes": "w-*", "max_parallel": 2}, True),
        "dry": (OURS, {"nodes": "w-*", "max_parallel": 2, "dry_run": True}, False),
        "done": (OURS, {"nodes": "w-*", "profiles": ["worker"]}, False),
        "refused": (OURS, None, False),
        "foreseen": (OURS, None, True),
        "mistyped": (OURS, {"profile": "worker"}, False),
        "own": ("grow", None, False),
        "own seen": ("grow", None, True),
    }

    @cache
    def ran(title: str) -> tuple[Outcome, str]:
        base = tmp_path_factory.mktemp("master")
        nodes = (drifted("w-1"), node("w-2"), node("i-1"))
        master = ExpandingMaster(salt_factories, base, *nodes, grow=GROW)
        return Outcome(master, *cases[title]), master.label("w-1")

    return ran


class TestOurs:
    @pytest.mark.parametrize("title", ["seen", pytest.param("dry", marks=pytest.mark.full)])
    def test_dry_run_reports_changes(self, outcomes: Any, title: str) -> None:
        results, version = outcomes(title)
        [state] = results.ran
        assert (results.code, state["result"], state["changes"]) == (
            0,
            None,
            {"w-1": ["register"]},
        ), state
        assert re.search(r"metalk8s_expand.expand .*plan=", state["comment"])
        assert "1 unchanged" in state["comment"]
        assert version is None

    def test_run_reports_changes(self, outcomes: Any) -> None:
        results, version = outcomes("done")
        [state] = results.ran
        assert (results.code, state["result"], state["changes"]) == (
            0,
            True,
            {"w-1": ["register"]},
        ), state
        assert "succeeded" in state["comment"] and "w-2: nothing to change" in state["comment"]
        assert version == "2.0"

    @pytest.mark.parametrize("title", ["refused", pytest.param("foreseen", marks=pytest.mark.full)])
    def test_rejected_run_fails_with_reasons(self, outcomes: Any, title: str) -> None:
        results, version = outcomes(title)
        [state] = results.ran
        assert (results.code, state["result"], state["changes"]) == (1, False, {})
        assert "not every host can be reached" in state["comment"] and "far-1" in state["comment"]
        assert version is None

    def test_unknown_argument_fails_with_suggestion(self, outcomes: Any) -> None:
        results, version = outcomes("mistyped")
        [state] = results.ran
        assert (results.code, state["result"], version) == (1, False, None)
        assert (
            "profile: is an unknown argument (found 'profile'); did you mean profiles?"
            in state["comment"]
        )

    def test_progress_is_printed_outside_of_document(self, outcomes: Any) -> None:
        assert "checking the cluster" in outcomes("done")[0].stderr

    def test_state_runs_as_the_user_of_the_master(self, salt_factories, tmp_path) -> None:
        """Salt attributes a job from sudo, a reactor or salt-api to another user."""
        master = ExpandingMaster(salt_factories, tmp_path, drifted("w-1"))
        pillar = {"metalk8s_expand_run": {"nodes": "w-1"}}

        result = master.salt_run(SUDO_USER="operator").run("state.orchestrate", OURS, pillar=pillar)

        assert (result.returncode, master.label("w-1")) == (0, "2.0"), result


class TestDocumented:
    """An SLS of an operator, with other states before and after."""

    def test_run_reports_changes(self, outcomes: Any) -> None:
        results, version = outcomes("own")
        assert results.code == 0, results.ran
        assert [(state["__id__"], state["result"], state["changes"]) for state in results.ran[:2]] == [
            ("Add w-1", True, {"w-1": ["register"]}), ("Add w-2", True, {}),
        ]  # fmt: skip
        last = results.ran[-1]
        assert (last["result"], last["changes"]["return"]["healthy"]) == (True, True), last
        assert version == "2.0"

    @pytest.mark.full
    def test_dry_run_reports_changes(self, outcomes: Any) -> None:
        results, version = outcomes("own seen")
        assert (results.code, [state["result"] for state in results.ran], version) == (
            0,
            [None, True, None],
            None,
        )

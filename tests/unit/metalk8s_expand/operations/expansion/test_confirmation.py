"""``confirm`` and ``dry_run`` let the operator review an expansion first."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from metalk8s_expand.cluster.nodes import manifest
from metalk8s_expand.platform.errors import (
    ConflictError,
    QuorumError,
    SettingsError,
    StoppedError,
    UnreachableError,
)
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.locking.holder import describe_this_process
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes.clock import FakeClock
from tests.fakes.operator import FakeOperator
from tests.fakes.runner import PILLAR, RunnerCalls, drifted, node
from tests.fakes.runner_scenarios import MakeRunner, everyone, heard, unreachable
from tests.ports import free_port

# What an operator sees before the question.
SHOWN = """\
node          profile  address    action     steps
w-1           worker   192.0.2.3  ~ change   2
w-2, i-1 (2)                      unchanged  0

Why:
  w-1:
    + metadata.labels[metalk8s.scality.com/version] = '2.0'

Order:
  workers, up to 10 at a time: w-1
Steps: register, verify

Plan: 0 to add, 1 worker to change, 2 unchanged"""


class TestConfirmation:
    def drifted(self, make_runner: MakeRunner) -> RunnerCalls:
        """Return calls on a cluster where one Node differs in a way that needs no host."""
        return make_runner(drifted("w-1"), *everyone()[1:])

    def untouched(self, runner: RunnerCalls) -> bool:
        reports = cache.list_reports(runner.opts)
        return (runner.cluster.kube.writes, runner.cluster.shared.stored, reports) == ([], None, [])

    def test_confirmed_plan_runs(self, make_runner: MakeRunner) -> None:
        runner, operator = self.drifted(make_runner), FakeOperator("yes")
        report = runner.asking(operator).expand(confirm=True)
        assert (report["ok"], [item["name"] for item in report["nodes"]]) == (True, ["w-1"])
        [shown] = operator.asked
        assert shown == SHOWN
        assert "confirm" not in report["command"]

    def test_verbose_prompt_has_the_reasons(self, make_runner: MakeRunner) -> None:
        operator = FakeOperator("yes")
        self.drifted(make_runner).asking(operator).expand(confirm=True, verbose=True)
        assert "register: the Node differs from the declaration in 1 field" in operator.asked[0]

    def test_dry_run_ends_with_a_command_that_keeps_its_options(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(drifted("w-1"), *everyone()[1:], __cli="salt-run")
        last_line = runner.expand(dry_run=True, skip_failed=True)["text"].splitlines()[-1]
        assert "salt-run metalk8s_expand.expand " in last_line
        assert last_line.count(".expand skip_failed=True plan=") == 1

    def test_time_of_the_question_is_not_part_of_the_run(
        self, make_runner: MakeRunner, clock: FakeClock
    ) -> None:
        runner = self.drifted(make_runner)
        runner.ctx.progress._clock = clock
        operator = FakeOperator(meddle=lambda: clock.sleep(3600.0))
        assert runner.asking(operator).expand(confirm=True)["elapsed"] < 3600.0

    @pytest.mark.parametrize("answer", ["", "no", "y", "YES", "yes please"])
    def test_plan_without_yes_changes_nothing(self, make_runner: MakeRunner, answer: str) -> None:
        runner = self.drifted(make_runner)
        with pytest.raises(StoppedError, match="expand w-1 was not confirmed") as error:
            runner.asking(FakeOperator(answer)).add_node("w-1", confirm=True)
        assert (error.value.retcode, self.untouched(runner)) == (10, True)

    def test_lock_is_free_while_the_question_is_open(self, make_runner: MakeRunner) -> None:
        runner = self.drifted(make_runner)
        held: list[Any] = []
        operator = FakeOperator("no", meddle=lambda: held.append(runner.cluster.shared.stored))
        with pytest.raises(StoppedError):
            runner.asking(operator).expand(confirm=True)
        assert held == [None]

    def test_plan_that_changes_after_it_was_shown_is_refused(self, make_runner: MakeRunner) -> None:
        runner = self.drifted(make_runner)
        labels = runner.cluster.kube.nodes_by_name["w-2"]["metadata"]["labels"]
        drifts = FakeOperator(meddle=lambda: labels.pop(manifest.VERSION_LABEL))
        with pytest.raises(ConflictError, match="plan has changed") as error:
            runner.asking(drifts).expand(confirm=True)
        [problem] = error.value.problems
        assert (problem.code, problem.node) == ("node-plan-changed", "w-2")
        assert "metadata" not in runner.cluster.kube.writes

    @pytest.mark.parametrize("dry_run", [True, False])
    def test_operator_is_not_asked_without_changes(
        self, make_runner: MakeRunner, dry_run: bool
    ) -> None:
        operator = FakeOperator("no")
        runner = (self.drifted(make_runner) if dry_run else make_runner(*everyone())).asking(
            operator
        )
        assert runner.expand(confirm=True, dry_run=dry_run)["retcode"] == 0
        assert operator.asked == []

    def test_dry_run_needs_no_terminal(self, make_runner: MakeRunner) -> None:
        assert make_runner(*everyone()).expand(confirm=True, dry_run=True)["retcode"] == 0

    def test_refusal_comes_before_the_question(self, make_runner: MakeRunner) -> None:
        operator = FakeOperator()
        runner = self.drifted(make_runner).asking(operator)
        runner.cluster.kube.readyz = (500, "etcd failed")
        with pytest.raises(QuorumError):
            runner.expand(confirm=True)
        assert operator.asked == []

    def test_caller_without_terminal_is_refused_before_the_api_is_asked(
        self, make_runner: MakeRunner
    ) -> None:
        runner = make_runner(connect=unreachable).asking(
            FakeOperator(absent="standard input is no terminal")
        )
        for ask in (
            runner.expand,
            partial(runner.add_node, "w-1"),
            partial(runner.remove_node, "w-1"),
        ):
            with pytest.raises(SettingsError, match="input is no terminal") as error:
                ask(confirm=True)
            assert error.value.retcode == 2
        with pytest.raises(SettingsError, match="plan=DIGEST"):
            runner.expand(confirm=True)

    @pytest.mark.parametrize(
        "caller",
        [
            {},
            {"__cli": "salt-master"},
            {"__cli": "salt-call", "fun": "metalk8s_expand.expand"},
            {"__cli": "salt-run", "fun": "state.orchestrate"},
        ],
        ids=["library", "reaction or schedule", "minion", "orchestration"],
    )
    def test_program_cannot_ask_although_it_has_a_terminal(
        self, make_runner: MakeRunner, caller: dict[str, Any]
    ) -> None:
        operator = FakeOperator()
        runner = make_runner(connect=unreachable, **caller)
        runner.ctx = replace(runner.ctx, operator=operator)
        with pytest.raises(SettingsError, match="not called directly"):
            runner.expand(confirm=True)
        assert operator.asked == []

    @pytest.mark.usefixtures("drift_is_new")
    def test_queue_asks_nothing(self, make_runner: MakeRunner) -> None:
        operator = FakeOperator("no")
        runner = self.drifted(make_runner)
        runner.request("w-1")
        assert runner.asking(operator).work()["report"]["ok"] is True
        assert operator.asked == []

    @pytest.mark.parametrize("function", ["expand", "remove_node"])
    def test_quoted_flag_is_refused(self, make_runner: MakeRunner, function: str) -> None:
        with pytest.raises(SettingsError, match="confirm is 'no'"):
            getattr(make_runner(connect=unreachable), function)("w-1", confirm="no")


class TestDryRun:
    @pytest.fixture
    def declared(self) -> dict[str, Any]:
        entry = {**PILLAR["nodes"]["w-1"], "ssh": {"host": "127.0.0.1", "port": free_port()}}
        return {**PILLAR, "nodes": {"w-1": entry}}

    def test_dry_run_returns_the_plan_and_changes_nothing(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        report = runner.expand(dry_run=True)
        assert (report["digest"], report["refusal"], report["retcode"]) == (
            runner.plan()["digest"],
            None,
            0,
        )
        assert set(runner.plan()) <= set(report)
        assert (runner.cluster.leases().stored, heard(runner)) == (None, [])
        assert runner.cluster.kube.writes == []
        assert cache.list_reports(runner.opts) == []

    def test_dry_run_needs_no_lock(self, make_runner: MakeRunner) -> None:
        runner = make_runner(*everyone())
        with acquire(
            runner.cluster.leases(),
            describe_this_process("20260101000000", "expand w-1"),
            clock=FakeClock(),
        ):
            assert runner.expand(dry_run=True)["retcode"] == 0

    def test_dry_run_reports_unreachable_host(
        self, make_runner: MakeRunner, declared: dict[str, Any]
    ) -> None:
        runner = make_runner(pillar=declared)
        report = runner.expand(dry_run=True)
        assert (report["retcode"], report["refusal"]["type"]) == (4, "UnreachableError")
        assert list(report["preflight"]["unreachable"]) == ["w-1"]
        assert runner.expand(None, skip_failed=True, dry_run=True)["retcode"] == 0
        with pytest.raises(UnreachableError):
            runner.expand(plan=report["digest"])
        assert runner.cluster.kube.nodes() == []

    def test_dry_run_reports_cluster_refusal_and_host_findings(
        self, make_runner: MakeRunner, declared: dict[str, Any]
    ) -> None:
        runner = make_runner(pillar=declared)
        runner.cluster.kube.readyz = (500, "etcd failed")
        report = runner.add_node("w-1", dry_run=True)
        assert (report["retcode"], report["refusal"]["type"]) == (6, "QuorumError")
        assert list(report["preflight"]["unreachable"]) == ["w-1"]

    def test_dry_run_reports_refused_plan(self, make_runner: MakeRunner) -> None:
        wrong = node("w-1")
        wrong["metadata"]["labels"] = {"node-role.kubernetes.io/etcd": ""}
        report = make_runner(wrong).expand("w-1", dry_run=True)
        assert (report["retcode"], report["refusal"]["message"]) == (
            5,
            "the plan is refused, so nothing was started",
        )

    def test_dry_run_reports_changed_plan(self, make_runner: MakeRunner) -> None:
        runner = make_runner(node("w-1"))
        digest = runner.plan("w-1")["digest"]
        runner.cluster.kube.nodes_by_name["w-1"]["metadata"]["labels"] = {}
        report = runner.expand(plan=digest, dry_run=True)
        assert report["refusal"]["problems"] == [
            "node w-1: its addition or repair was not in the plan"
        ]

    def test_dry_run_is_text_for_people(
        self, make_runner: MakeRunner, declared: dict[str, Any]
    ) -> None:
        well = make_runner(*everyone(), __cli="salt-run").expand(dry_run=True)
        assert "Dry run: nothing was changed." in well["text"]
        ill = make_runner(pillar=declared, __cli="salt-run").expand(dry_run=True)
        assert (
            ill["retcode"],
            "would fail (exit code 4): not every host can be reached" in ill["text"],
        ) == (4, True)

    def test_approved_plan_stores_undeclared_node(self, make_runner: MakeRunner) -> None:
        """The plan stores the description, so the next call needs only the digest."""
        runner = make_runner()
        given = {
            "profile": "worker",
            "address": "192.0.2.9",
            "ssh": {"host": "127.0.0.1", "port": free_port()},
        }
        report = runner.add_node("w-9", dry_run=True, **given)
        assert [item["node"] for item in report["workers"]] == ["w-9"]
        assert runner.expand(plan=report["digest"], dry_run=True)["digest"] == report["digest"]

    def test_add_node_refuses_a_glob(self, make_runner: MakeRunner) -> None:
        with pytest.raises(SettingsError, match="node: is not one name"):
            make_runner().add_node("w-*")

    def test_removal_names_all_wrong_arguments(self, make_runner: MakeRunner) -> None:
        """``remove_node 0012`` reaches the function as 12, which is the name of another node."""
        pillar = {**PILLAR, "nodes": {"12": PILLAR["nodes"]["w-1"]}}
        runner = make_runner(pillar=pillar, connect=unreachable)
        with pytest.raises(SettingsError) as error:
            runner.remove_node(12, wait_s="soon", force="no")
        text = str(error.value)
        assert "node: is a number or a boolean to Salt" in text
        assert "wait_s is 'soon'" in text
        assert "force is 'no'" in text

    def test_register_under_dry_run_changes_nothing(self, make_runner: MakeRunner) -> None:
        runner = make_runner()
        shown = runner.register("w-1", dry_run=True)
        assert runner.cluster.kube.nodes() == []
        assert shown == {**runner.register("w-1"), "dry_run": True}
        assert runner.register("w-1", dry_run=True)["changes"] == []


@pytest.mark.parametrize(
    ("function", "argument"),
    [
        ("plan", {"preflight": "yes"}), ("expand", {"dry_run": "no"}), ("expand", {"probe": "x"}),
        ("expand", {"skip_failed": "w-2"}), ("status", {"follow": 1}),
        ("status", {"certificates": "no"}), ("register", {"node": "w-1", "dry_run": None}),
    ],
)  # fmt: skip
def test_flag_that_is_not_a_boolean_is_refused(
    make_runner: MakeRunner, function: str, argument: dict[str, Any]
) -> None:
    with pytest.raises(SettingsError, match="write True or False"):
        getattr(make_runner(*everyone()), function)(**argument)

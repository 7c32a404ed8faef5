"""A run waits for as long as its tasks ask, and stays alive meanwhile."""

from __future__ import annotations

from itertools import pairwise

import mock
import pytest

from metalk8s_expand.operations.expansion.operation import Expansion
from metalk8s_expand.platform.clock import NEXT_TURN, Pending, TickingClock, Wait, poll
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.scheduler import run_tasks
from metalk8s_expand.runs.steps import Step, StepName
from tests.fakes.lock import FakeLock
from tests.results import read_deployment
from tests.simulation.cluster import Cluster


@pytest.fixture
def cluster(tmp_path, simulation):
    return Cluster(tmp_path)


def expand_with_step(cluster, work):
    """Add two workers, of which w-1 first runs ``work`` as a step. Return w-1's report."""
    run_steps = Expansion.run_steps
    step = Step(StepName.HEALTH, "", lambda expansion, node: work(expansion))

    def prepend_step(expansion, name, steps, *args):
        return run_steps(expansion, name, [step, *steps] if name == "w-1" else steps, *args)

    cluster.declare("w-1", "w-2")
    with mock.patch.object(Expansion, "run_steps", prepend_step):
        report = cluster.expand()
    assert read_deployment(report, "w-2")["ok"]
    return read_deployment(report, "w-1")


def test_expansion_polls_at_the_interval_of_a_wait(cluster):
    attempt = mock.Mock(return_value=Pending(()))
    wait = Wait("nothing", 60, interval=2, code="orchestration-timeout")

    node = expand_with_step(cluster, lambda expansion: poll(wait, attempt, expansion.run.clock))

    assert node["error"]["code"] == wait.code
    assert attempt.call_count == 31


def test_long_pause_holds_up_neither_the_lock_nor_the_journal_nor_other_nodes(cluster):
    def pause(expansion):
        yield 300
        assert read_journal(cluster.kube).finished == 1

    assert expand_with_step(cluster, pause)["ok"]


@mock.patch("metalk8s_expand.platform.salt.orchestrations.RunnerJob", None)
def test_fork_is_rejected_while_the_lock_is_kept_alive(cluster, clock):
    run = RunContext(cluster.context, clock, None, FakeLock(clock), None, str, None)
    with run.keep_alive():
        with run.keep_alive(interruptible=True):
            pass
        with pytest.raises(RuntimeError, match="fork"):
            Orchestrations(cluster.opts).start("1", "sls", "base", {})


def test_job_that_starts_while_the_lock_is_kept_alive_fails_only_its_node(cluster):
    def start_job(expansion):
        with expansion.run.keep_alive():
            pillar = {"orchestrate": {"node_name": "w-1"}}
            expansion.orchestrations.start("1", "sls", "base", pillar)

    assert not expand_with_step(cluster, start_job)["ok"]
    assert cluster.deployments_of("w-1") == []


def test_queued_task_starts_as_soon_as_another_has_finished(clock):
    started = clock.time

    def pause(seconds):
        yield seconds
        return clock.time - started

    results = run_tasks({"a": pause(10), "b": pause(3), "c": pause(1)}, clock, limit=2)

    assert results == pytest.approx({"a": 10, "b": 3, "c": 4})


def test_clock_ticks_between_slow_turns(clock):
    ticks = []

    def block():
        clock.sleep(20)
        yield 1

    ticking = TickingClock(clock, lambda: ticks.append(clock.time))
    run_tasks({name: block() for name in "abcd"}, ticking, limit=4)

    assert max(later - earlier for earlier, later in pairwise(ticks)) == 20


def test_failure_of_a_task_cancels_the_others(clock):
    clean_up = mock.Mock()

    def wait_forever():
        try:
            while True:
                yield NEXT_TURN
        finally:
            clean_up()

    def fail():
        yield 1
        raise ZeroDivisionError

    tasks = {"a": wait_forever(), "b": fail()}
    with pytest.raises(ZeroDivisionError):
        run_tasks(tasks, clock, limit=2)
    clean_up.assert_called_once_with()

"""Jobs of a killed run: the next run waits for them within a limit, and for no other jobs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.errors import LockedError, StoppedError
from metalk8s_expand.platform.salt.running_jobs import RunnerProcess
from metalk8s_expand.runs import orphaned_jobs
from metalk8s_expand.runs.journal.record import JournalRecord, NodeRecord, StepInProgress
from metalk8s_expand.runs.locking.lock import acquire
from tests.fakes.clock import FakeClock
from tests.fakes.leases import FakeLeases, outlast_lease, who
from tests.fakes.minions import FakeMinions

BEFORE = JournalRecord("r1", "expand", "boot", 7, 1.0)
DEPLOYING = replace(
    BEFORE, nodes={"w-1": NodeRecord(StepInProgress("deploy", 1.0, "42"), unfinished="42")}
)
BY_TITLE = RunnerProcess(
    ("metalk8s_expand.expand", "ProcessFunc(x,", "fun=state.orchestrate", "jid=42)"), 100
)
BY_FILE = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.deploy_node"), 101, "42")
BY_HAND = RunnerProcess(("state.orchestrate", "metalk8s.orchestrate.deploy_node"), 102, "43")
BUSY = {"w-1": [{"jid": "44", "fun": "state.sls"}, {"jid": "45", "fun": "saltutil.running"}]}


class Site(FakeMinions):
    """A master and its minions, which return ``responses`` in order and are idle afterwards."""

    def __init__(self, clock: FakeClock) -> None:
        super().__init__()
        self.clock = clock
        self.runners: Iterator[list[RunnerProcess]] = iter(())
        self.responses: Iterator[dict[str, Any]] = iter(())
        self.stop: Callable[[], None] = lambda: None
        self.messages: list[str] = []
        self.lock = acquire(FakeLeases(), who("a"), clock=clock)

    def run_job(self, minions: Any, function: str, arguments: Any, limit_s: float = 0.0) -> Any:
        assert function == "saltutil.running"
        responses = next(self.responses, {name: [] for name in minions})
        return {name: responses[name] for name in minions if name in responses}

    def wait(
        self,
        before: JournalRecord,
        timeout: float = 60.0,
        selected: Collection[str] = ("w-1",),
        skip_busy_nodes: bool = False,
    ) -> dict[str, str]:
        run: Any = SimpleNamespace(
            cluster=SimpleNamespace(opts={}, minions=lambda: self),
            clock=self.clock,
            keep_alive=lambda: self.lock.renewing(max_blocked_s=900),
            journal=SimpleNamespace(record=before),
            progress=lambda node, step, text: self.messages.append(text),
            ensure_not_stopped=self.stop,
        )
        return orphaned_jobs.wait_for_jobs(run, timeout, selected, skip_busy_nodes)


@pytest.fixture
def site(clock: FakeClock) -> Iterator[Site]:
    fake_site = Site(clock)
    with mock.patch.object(
        orphaned_jobs.running_jobs, "list_runners", lambda opts: next(fake_site.runners, [])
    ):
        yield fake_site


def test_wait_without_jobs_returns_at_once(site: Site) -> None:
    started = site.clock.time
    assert site.wait(BEFORE) == {}
    assert (site.clock.time, site.messages) == (started, [])


def test_lock_is_renewed_while_querying_an_unresponsive_minion(site: Site) -> None:
    """Salt blocks while it waits for the response, so the main loop cannot renew the lock."""
    leases = FakeLeases()
    site.lock = acquire(leases, who("a"), clock=site.clock, duration=1)

    def respond() -> Iterator[dict[str, Any]]:
        outlast_lease(leases, site.clock)
        yield {"w-1": []}

    site.responses = respond()
    assert site.wait(DEPLOYING) == {}
    site.lock.check()


@pytest.mark.parametrize("runner", [BY_TITLE, BY_FILE])
def test_orchestration_of_dead_run_is_reported_once(site: Site, runner: RunnerProcess) -> None:
    site.runners = iter([[runner]] * 5)
    assert site.wait(DEPLOYING) == {}
    [message] = site.messages
    assert str(runner.pid) in message


def test_orchestration_of_operator_is_ignored(site: Site) -> None:
    site.runners = iter([[BY_HAND]] * 5)
    site.wait(BEFORE)
    assert site.messages == []


@pytest.mark.parametrize(
    ("more", "starter"),
    [
        ({}, ""),
        ({"user": "sudo_jane"}, "started by sudo_jane"),
        ({"tgt": "salt-call"}, "started on the node with salt-call"),
        ({"schedule": "highstate"}, "started by the minion's schedule"),
    ],
)
def test_state_job_of_minion_is_reported_with_who_started_it(
    site: Site, more: dict[str, Any], starter: str
) -> None:
    busy = {"w-1": [{"jid": "44", "fun": "state.sls", **more}, BUSY["w-1"][1]]}
    site.responses = iter([busy, busy])
    site.wait(replace(BEFORE, nodes={"w-1": NodeRecord(StepInProgress("deploy", 1.0))}))
    [message] = site.messages
    assert "job 44 (state.sls) on w-1" in message
    assert starter in message
    assert "45" not in message


@pytest.mark.parametrize("odd", ["an exception", 7, None, {"a": 1}, ["text", 7, None, {"fun": 1}]])
def test_minion_with_invalid_response_is_idle(site: Site, odd: Any) -> None:
    site.responses = iter([{"w-1": odd}])
    site.wait(replace(BEFORE, nodes={"w-1": NodeRecord(StepInProgress("deploy", 1.0))}))
    assert site.messages == []


def test_minion_that_connects_again_is_not_idle(site: Site) -> None:
    """The master was killed too: the minion still applies states when it is not connected yet."""
    site.responses = iter([{}, {}, BUSY, BUSY])
    site.wait(replace(BEFORE, nodes={"w-1": NodeRecord(StepInProgress("prepare", 1.0))}))
    assert len(site.messages) == 2
    assert "w-1, whose minion does not respond" in site.messages[0]
    assert "job 44 (state.sls) on w-1" in site.messages[1]


def test_minion_that_never_responds_is_idle(site: Site) -> None:
    site.responses = iter([{}] * 500)
    started = site.clock.time
    site.wait(replace(BEFORE, nodes={"w-1": NodeRecord(StepInProgress("prepare", 1.0))}), 600.0)
    assert site.clock.time - started == pytest.approx(orphaned_jobs.RECONNECT_TIMEOUT_S, abs=5.0)


def test_host_without_accepted_key_is_idle(site: Site) -> None:
    site.responses = iter([{}] * 500)
    site.without_key = {"w-1"}
    site.wait(replace(BEFORE, nodes={"w-1": NodeRecord(StepInProgress("prepare", 1.0))}))
    assert site.messages == []


def test_wait_is_bounded(site: Site) -> None:
    site.runners = iter([[BY_TITLE]] * 500)
    with pytest.raises(LockedError, match="still active") as error:
        site.wait(BEFORE, 60.0)
    assert error.value.code == "earlier-job-running"
    assert "kill that process ID where salt-master runs" in str(error.value.hint)
    assert site.clock.time < 1000 + 70


def test_node_whose_job_never_finishes_can_be_skipped(site: Site) -> None:
    site.runners = iter([[BY_FILE]] * 5)
    site.responses = iter([BUSY] * 500)
    record = replace(
        DEPLOYING, nodes={**DEPLOYING.nodes, "w-2": NodeRecord(StepInProgress("deploy", 1.0))}
    )
    busy = site.wait(record, 60.0, ["w-1", "w-2", "w-3"], skip_busy_nodes=True)
    assert busy == {"w-1": "job 44 (state.sls) on w-1"}
    assert site.clock.time < 1000 + 70
    with pytest.raises(LockedError, match=r": salt w-1 saltutil\.kill_job 44"):
        site.responses = iter([BUSY] * 500)
        site.wait(record, 60.0, ["w-1"])


def test_jobs_on_other_nodes_delay_no_run(site: Site) -> None:
    site.runners = iter([[BY_FILE]] * 500)
    site.responses = iter([BUSY] * 500)
    assert site.wait(DEPLOYING, 60.0, ["w-2"]) == {}
    assert (site.clock.time, site.messages) == (1000.0, [])


def test_wait_ends_on_stop_request(site: Site) -> None:
    site.runners = iter([[BY_TITLE]] * 500)

    def stop() -> None:
        raise StoppedError("asked")

    site.stop = stop
    with pytest.raises(StoppedError):
        site.wait(BEFORE, 60.0)

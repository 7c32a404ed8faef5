"""Stop requests, and following a run from another process."""

from __future__ import annotations

from typing import Any

import pytest

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import DeadlineError
from metalk8s_expand.runs.journal.reader import describe_current_run, follow_run, render_current_run
from metalk8s_expand.runs.locking.lock import acquire
from metalk8s_expand.runs.locking.stop import render_stop, request_stop
from metalk8s_expand.runs.output.lines import LogLine
from tests.fakes.clock import FakeClock
from tests.fakes.journal import writer
from tests.fakes.kube import FakeKube
from tests.fakes.leases import FakeLeases, hold, who


@pytest.fixture
def leases() -> FakeLeases:
    return FakeLeases()


class TestStop:
    def test_stop_without_run_changes_nothing(self, leases: FakeLeases) -> None:
        assert request_stop(leases, "me", clock=Clock())["ended"]
        assert leases.stored is None

    def test_holder_reads_request_before_its_next_step(
        self, leases: FakeLeases, clock: FakeClock
    ) -> None:
        with hold(leases, clock) as lock:
            result = request_stop(leases, "asked by me", clock=clock)
            assert (result["run"], result["ended"]) == ("run-of-a", False)
            assert lock.stop_requested_by == ""
            clock.sleep(2.0)
            lock.check()
            assert lock.stop_requested_by == "asked by me"
            clock.sleep(30.0)
            lock.tick()
            assert lock.stop_requested_by == "asked by me", "the request survives a renewal"
        with hold(leases, clock, "b") as lock:
            assert lock.stop_requested_by == "", "it was not meant for the next one"

    def test_takeover_clears_request(self, leases: FakeLeases, clock: FakeClock) -> None:
        hold(leases, clock)
        request_stop(leases, "asked by me", clock=Clock())
        with hold(leases, clock, "b", wait_s=100.0) as lock:
            assert lock.stop_requested_by == ""

    def test_second_request_writes_nothing(self, leases: FakeLeases, clock: FakeClock) -> None:
        hold(leases, clock)
        request_stop(leases, "one", clock=Clock())
        writes = leases.writes
        request_stop(leases, "two", clock=Clock())
        assert leases.writes == writes

    def test_request_survives_concurrent_renewal(
        self, leases: FakeLeases, clock: FakeClock
    ) -> None:
        hold(leases, clock)
        notes = iter([True])
        leases.before = lambda: leases.note() if next(notes, False) else None
        assert request_stop(leases, "me", clock=clock)["run"] == "run-of-a"

    def test_wait_for_hung_run_raises_deadline_error(
        self, leases: FakeLeases, clock: FakeClock
    ) -> None:
        hold(leases, clock)
        with pytest.raises(DeadlineError, match="run-of-a"):
            request_stop(leases, "me", 30.0, clock=clock)

    def test_wait_for_run_returns_after_release(self, leases: FakeLeases, clock: FakeClock) -> None:
        lock = hold(leases, clock)
        sleep = clock.sleep

        def ends(seconds: float) -> None:
            sleep(seconds)
            lock.release()

        clock.sleep = ends  # type: ignore[method-assign]
        result = request_stop(leases, "me", 30.0, clock=clock)
        assert result["ended"]
        assert "Stopped" in render_stop(result)


class TestFollow:
    def follow(self, kube: FakeKube, leases: FakeLeases) -> list[str]:
        lines: list[str] = []
        follow_run(kube, leases, lambda line: lines.append(line.text), kube.clock)
        return lines

    def start_run(self, leases: FakeLeases, kube: FakeKube) -> Any:
        lock = acquire(leases, who("a"), clock=kube.clock)
        journal = writer(kube, lock.epoch, "run-of-a")
        journal.save()
        return lock, journal

    def test_follow_without_run_prints_one_line(self, leases: FakeLeases) -> None:
        assert self.follow(FakeKube(), leases) == ["No run is active."]

    def test_follow_prints_every_line_once_and_the_end(self, leases: FakeLeases) -> None:
        kube = FakeKube()
        lock, journal = self.start_run(leases, kube)
        sleep, turn = kube.clock.sleep, iter(range(100))

        def works(seconds: float) -> None:
            sleep(seconds)
            lock.tick()
            number = next(turn)
            journal.log_line(LogLine(f"line {number}"))
            journal.close("ended") if number == 80 else journal.save()

        kube.clock.sleep = works  # type: ignore[method-assign]
        lines = self.follow(kube, leases)
        assert lines[1:-1] == [f"line {number}" for number in range(81)]
        assert "has ended" in lines[-1]
        assert describe_current_run(kube, leases, 0.0) is None

    def test_follow_of_dead_run_raises_deadline_error(self, leases: FakeLeases) -> None:
        kube = FakeKube()
        _, journal = self.start_run(leases, kube)
        journal.step_started("w-1", "deploy")
        with pytest.raises(DeadlineError) as error:
            self.follow(kube, leases)
        assert error.value.code == "run-dead"

    def test_follow_waits_for_restarting_api_server(self, leases: FakeLeases) -> None:
        kube = FakeKube()
        lock, journal = self.start_run(leases, kube)
        kube.down_until = kube.clock.time + 20
        sleep = kube.clock.sleep

        def works(seconds: float) -> None:
            sleep(seconds)
            lock.tick()
            if kube.clock.time > kube.down_until + 1:
                journal.close("failed")

        kube.clock.sleep = works  # type: ignore[method-assign]
        # The run starts before the API server goes down.
        kube.down_until, down = 0.0, kube.down_until
        assert describe_current_run(kube, leases, kube.clock.time) is not None
        kube.down_until = down
        assert "has failed" in self.follow(kube, leases)[-1]

    def test_status_shows_steps_and_whether_run_is_alive(self, leases: FakeLeases) -> None:
        kube = FakeKube()
        lock, journal = self.start_run(leases, kube)
        journal.step_started("w-1", "deploy")
        journal.job_started("w-1", "42")
        now = describe_current_run(kube, leases, kube.clock.time + 5)
        assert now is not None
        assert now["alive"] is True
        listing = render_current_run({**now, "finished": 1})
        assert listing is not None
        assert list(map(str, listing.messages)) == ["w-1: deploy for 5 s, job 42"]
        assert "1 node is done" in listing.title
        lock.release()
        now = describe_current_run(kube, leases, kube.clock.time + 5)
        listing = render_current_run(now)
        assert listing is not None
        assert "was interrupted" in listing.title

"""Tests of the process pool: its limit, and hanging processes that do not delay others."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.errors import SettingsError, UnreachableError
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.process import TimeBudget, run, run_on_all
from tests.fakes.clock import FakeClock
from tests.timing import GENEROUS_S, HANG_S, does_not_hang, eventually


@dataclass(frozen=True)
class Host:
    name: str
    hangs: bool = False


def hosts(count: int) -> list[Host]:
    return [Host(f"w-{number}") for number in range(count)]


# Waits until the expected number of these processes run, then prints how many do.
# The last pause gives a faulty pool the time to start too many.
COUNTED = """
cd "$1"
touch "running/$$"
until [ -e reached ]; do
    [ "$(ls running | wc -l)" -ge "$2" ] && touch reached
    sleep 0.02
done
sleep 0.2
ls running | wc -l
rm "running/$$"
"""


def most_at_a_time(directory: Path, count: int, max_parallel: int, expected: int) -> int:
    (directory / "running").mkdir()

    def work(host: Host) -> int:
        command = ["sh", "-c", COUNTED, "sh", str(directory), str(expected)]
        return int(run(command, TimeBudget(GENEROUS_S)).stdout)

    counts = list(run_on_all(hosts(count), work, max_parallel).values())
    assert all(isinstance(running, int) for running in counts), counts
    return max(counts)


@pytest.mark.parametrize("max_parallel", [1, 3])
def test_processes_stay_within_max_parallel(tmp_path: Path, max_parallel: int) -> None:
    # A slow process must not count as hanging, which would free its slot.
    with mock.patch.object(process, "HANG_THRESHOLD_S", HANG_S):
        most = most_at_a_time(tmp_path, 3 * max_parallel, max_parallel, expected=max_parallel)
    assert most == max_parallel


def test_results_are_in_the_order_of_the_hosts() -> None:
    found = run_on_all(hosts(20), lambda host: host.name)
    assert list(found.items()) == [(host.name, host.name) for host in hosts(20)]


def test_empty_host_list_has_no_results() -> None:
    assert run_on_all([], lambda host: host) == {}


def test_an_unreachable_host_is_a_result() -> None:
    def work(host: Host) -> str:
        raise UnreachableError("gone", node=host.name)

    assert isinstance(run_on_all(hosts(1), work)["w-0"], UnreachableError)


def test_unexpected_exception_fails_only_its_host() -> None:
    def work(host: Host) -> int:
        return int("9" * 5000) if host.name == "w-1" else 1

    found = run_on_all(hosts(3), work)
    error = found.pop("w-1")
    assert isinstance(error, UnreachableError)
    assert (error.node, error.code) == ("w-1", "ssh-invalid-output")
    assert found == {"w-0": 1, "w-2": 1}


def test_error_on_master_cancels_all_hosts() -> None:
    begun: list[str] = []

    def work(host: Host) -> None:
        begun.append(host.name)
        if host.name == "w-0":
            raise SettingsError("no key")
        run(["sleep", str(HANG_S)], TimeBudget(HANG_S))

    with does_not_hang(), pytest.raises(SettingsError):
        run_on_all(hosts(6), work, max_parallel=2)


def test_hanging_processes_move_to_overflow_slots(tmp_path: Path) -> None:
    """Two processes take both slots and hang until all other hosts are done."""
    stuck = [Host("stuck-1", hangs=True), Host("stuck-2", hangs=True)]
    healthy = hosts(6)
    released = tmp_path / "released"
    all_done = threading.Barrier(len(healthy), action=released.touch)

    def work(host: Host) -> int | None:
        if host.hangs:
            script = f"touch {tmp_path / host.name}; until [ -e {released} ]; do sleep 0.05; done"
            return run(["sh", "-c", script], TimeBudget(GENEROUS_S)).returncode
        eventually("both slots are taken", lambda: len(list(tmp_path.glob("stuck-*"))) == 2)
        result = run(["true"], TimeBudget(GENEROUS_S))
        all_done.wait(GENEROUS_S)
        return result.returncode

    with (
        mock.patch.object(process, "TICK_S", 0.05),
        mock.patch.object(process, "HANG_THRESHOLD_S", 0.2),
    ):
        exit_codes = run_on_all([*stuck, *healthy], work, max_parallel=2)
    assert list(exit_codes.values()) == [0] * 8


def test_overflow_slots_are_limited(tmp_path: Path) -> None:
    with (
        mock.patch.object(process, "TICK_S", 0.02),
        mock.patch.object(process, "HANG_THRESHOLD_S", 0.05),
    ):
        assert most_at_a_time(tmp_path, 8, max_parallel=2, expected=4) == 4


def test_waiting_for_slot_does_not_use_budget(clock: FakeClock) -> None:
    all_started = threading.Barrier(4)

    def run_for_five_seconds(*_: object) -> None:
        # Let the other threads begin to wait for the slot.
        time.sleep(0.05)
        clock.sleep(5)

    def work(host: Host) -> float:
        budget = TimeBudget(20)
        all_started.wait(GENEROUS_S)
        run(["program"], budget)
        return budget.left

    with (
        mock.patch.object(process, "time", clock),
        mock.patch.object(process, "run_program", run_for_five_seconds),
    ):
        seconds_left = run_on_all(hosts(4), work, max_parallel=1)
    assert list(seconds_left.values()) == [15] * 4


def test_budget_is_spent_and_extended() -> None:
    budget = TimeBudget(0.1)
    with budget.spent():
        time.sleep(0.2)
    assert budget.left == 0
    budget.at_least(2)
    assert budget.left == 2
    budget.at_least(1)
    assert budget.left == 2


def test_run_outside_pool_needs_no_slot() -> None:
    assert run(["echo", "x"], TimeBudget(GENEROUS_S)).stdout == "x\n"

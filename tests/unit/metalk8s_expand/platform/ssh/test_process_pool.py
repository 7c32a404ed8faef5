"""Tests of the process pool: its limit, and hanging processes that do not delay others."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.process import TimeBudget, run, run_on_all
from tests.fakes.clock import FakeClock
from tests.timing import GENEROUS_S


@dataclass(frozen=True)
class Host:
    name: str
    hangs: bool = False


def hosts(count: int) -> list[Host]:
    return [Host(f"w-{number}") for number in range(count)]


@pytest.mark.heavy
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

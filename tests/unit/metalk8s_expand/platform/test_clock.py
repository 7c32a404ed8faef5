"""Every wait is bounded, and its error carries the last reason."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import (
    ConflictError,
    DeadlineError,
    DeployError,
    SettingsError,
    UnreachableError,
)
from metalk8s_expand.platform.messages import to_notice
from tests.fakes.clock import FakeClock


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


def raising(error: Exception) -> Callable[[], list[str]]:
    def ask() -> list[str]:
        raise error

    return ask


def test_met_condition_returns_immediately(clock: FakeClock) -> None:
    assert wait_until(Wait("x", 10), list, clock) == 0
    assert clock.time == 1000


def test_wait_returns_elapsed_time(clock: FakeClock) -> None:
    left = [["a"], ["b"], []]
    assert wait_until(Wait("x", 10, interval=2), lambda: left.pop(0), clock) == 4


def test_timeout_reports_last_reason(clock: FakeClock) -> None:
    reasons = iter([["first"], *([["last", "and least"]] * 100)])
    with pytest.raises(
        DeadlineError, match="waited 5 s for the thing\n  - last\n  - and least"
    ) as error:
        wait_until(
            Wait("the thing", 5, node="n", hint="h", log="l"),
            lambda: list(map(to_notice, next(reasons))),
            clock,
        )
    assert (error.value.node, str(error.value.hint), str(error.value.log)) == ("n", "h", "l")
    assert tuple(map(str, error.value.problems)) == ("last", "and least")
    assert clock.time == 1005


def test_zero_timeout_checks_once(clock: FakeClock) -> None:
    assert wait_until(Wait("x", 0), list, clock) == 0
    with pytest.raises(DeadlineError):
        wait_until(Wait("x", 0), lambda: ["no"], clock)


def test_retryable_error_counts_as_problem(clock: FakeClock) -> None:
    found: list[Exception] = [UnreachableError("down"), ConflictError("busy")]

    def ask() -> list[str]:
        if found:
            raise found.pop(0)
        return []

    assert wait_until(Wait("x", 10, interval=1), ask, clock) == 2


def test_timeout_reports_retryable_error(clock: FakeClock) -> None:
    with pytest.raises(DeployError, match="waited 3 s for x\n  - down"):
        wait_until(Wait("x", 3, error=DeployError), raising(UnreachableError("down")), clock)


@pytest.mark.parametrize("error", [SettingsError("never"), ZeroDivisionError("defect")])
def test_permanent_error_aborts_wait(clock: FakeClock, error: Exception) -> None:
    with pytest.raises(type(error)):
        wait_until(Wait("x", 10), raising(error), clock)
    assert clock.time == 1000


def test_slow_check_counts_toward_timeout(clock: FakeClock) -> None:
    def slow() -> list[str]:
        clock.sleep(4)
        return ["no"]

    with pytest.raises(DeadlineError):
        wait_until(Wait("x", 10, interval=5), slow, clock)
    assert clock.time - 1000 <= 10 + 4


def test_the_real_clock() -> None:
    clock = Clock()
    assert time.time() <= clock.now() <= time.time()
    before = clock.monotonic()
    clock.sleep(0.01)
    assert clock.monotonic() > before
    with pytest.raises(DeadlineError):
        wait_until(Wait("x", 0.05, interval=0.01), lambda: ["no"], Clock())

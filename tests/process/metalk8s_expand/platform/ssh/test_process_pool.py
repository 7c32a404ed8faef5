"""Test the limit on concurrent programs with real processes."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.errors import SettingsError
from metalk8s_expand.platform.ssh import process
from metalk8s_expand.platform.ssh.process import run_on_all, run_program
from tests.timing import GENEROUS_S, HANG_S, does_not_hang, eventually
from tests.unit.metalk8s_expand.platform.ssh.test_process_pool import Host, hosts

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
        return int(run_program(command, timeout=GENEROUS_S).stdout)

    counts = list(run_on_all(hosts(count), work, max_parallel).values())
    assert all(isinstance(running, int) for running in counts), counts
    return max(counts)


@pytest.mark.parametrize("max_parallel", [1, 3])
def test_processes_stay_within_max_parallel(tmp_path: Path, max_parallel: int) -> None:
    # A slow process must not count as hanging, which would free its slot.
    with mock.patch.object(process, "HANG_THRESHOLD_S", HANG_S):
        most = most_at_a_time(tmp_path, 3 * max_parallel, max_parallel, expected=max_parallel)
    assert most == max_parallel


def test_error_on_master_cancels_all_hosts() -> None:
    begun: list[str] = []

    def work(host: Host) -> None:
        begun.append(host.name)
        if host.name == "w-0":
            raise SettingsError("no key")
        run_program(["sleep", str(HANG_S)], timeout=HANG_S)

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
            return run_program(["sh", "-c", script], timeout=GENEROUS_S).returncode
        eventually("both slots are taken", lambda: len(list(tmp_path.glob("stuck-*"))) == 2)
        result = run_program(["true"], timeout=GENEROUS_S)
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


def test_waiting_for_a_slot_is_not_part_of_the_timeout() -> None:
    started = threading.Barrier(2)

    def work(host: Host) -> float:
        started.wait(GENEROUS_S)
        return run_program(["sleep", "0.2"], timeout=GENEROUS_S).elapsed

    before = time.monotonic()
    seconds = run_on_all(hosts(2), work, max_parallel=1)
    assert sum(seconds.values()) <= time.monotonic() - before

"""Test how the bench counts restarts and downtime of controller managers."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.expansion.controller_managers import Observation, Sample, find_processes, observe
from bench.expansion.lab import NAME


def make_observation(*samples: dict[int, str]) -> Observation:
    """Return an observation with one sample per second."""
    return Observation([Sample(second, hosts) for second, hosts in enumerate(samples)])


def add_process(proc: Path, pid: int, name: str, group: str, state: str = "S") -> None:
    directory = proc / str(pid)
    directory.mkdir()
    (directory / "stat").write_text(f"{pid} ({name}) {state} 1 {pid}\n")
    (directory / "cgroup").write_text(f"2:cpu:/above/{group}/kubepods/pod1/container\n0::/\n")


def test_new_master_is_not_a_restart() -> None:
    observation = make_observation({1: "bootstrap"}, {1: "bootstrap", 2: "cp-1"})

    assert observation.count_restarts() == 0
    assert observation.count_restarts_on_new_hosts() == 0
    assert observation.sum_downtime() == 0


def test_every_exit_counts_even_without_a_replacement() -> None:
    observation = make_observation({1: "bootstrap"}, {2: "bootstrap"}, {}, {}, {3: "bootstrap"}, {})

    assert observation.count_restarts() == 3
    assert observation.sum_downtime() == 3


def test_restarts_on_new_masters_are_counted_separately() -> None:
    observation = make_observation(
        {1: "bootstrap"}, {1: "bootstrap", 2: "cp-1"}, {2: "cp-1"}, {3: "cp-1"}, {4: "cp-1"}
    )

    assert observation.count_restarts() == 1
    assert observation.count_restarts_on_new_hosts() == 2
    assert observation.sum_downtime() == 0


def test_only_live_controller_managers_of_this_lab_are_found(tmp_path: Path) -> None:
    add_process(tmp_path, 10, "kube-controller", f"{NAME}-bootstrap")
    add_process(tmp_path, 11, "kube-controller", f"{NAME}-cp-1")
    add_process(tmp_path, 12, "kube-controller", f"{NAME}-cp-1", state="Z")
    add_process(tmp_path, 13, "kube-controller", "other-lab-bootstrap")
    add_process(tmp_path, 14, "kube-scheduler", f"{NAME}-bootstrap")
    (tmp_path / "15").mkdir()  # It exits during the scan.

    assert find_processes(["bootstrap", "cp-1"], str(tmp_path)) == {10: "bootstrap", 11: "cp-1"}


def test_exit_at_the_end_of_the_run_is_observed() -> None:
    processes = {1: "bootstrap"}

    with observe(processes.copy) as observation:
        processes.clear()

    assert observation.count_restarts() == 1
    assert observation.sum_downtime() > 0


def test_run_without_a_controller_manager_cannot_pass() -> None:
    with pytest.raises(RuntimeError), observe(dict):
        pytest.fail("the run started")

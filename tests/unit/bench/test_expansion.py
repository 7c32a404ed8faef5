"""Test the calculations of the expansion benchmark that need no lab."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import mock
import pytest
import yaml

from bench.expansion import cluster, measure, playbook, salt, write_etcd
from bench.expansion.lab import NODES, Run, read_cgroup_cpu_seconds
from bench.expansion.measure import (
    Results,
    build_rows,
    compute_seconds_after_preparation,
    order_for_round,
)
from bench.rows import ComparisonRow, LimitRow

V1 = "9:name=systemd:/payload\n2:cpu,cpuacct:/above/second-cp-1/system.slice\n0::/payload\n"
V2 = "0::/above/second-cp-1/init.scope\n"


def make_report(*steps: tuple[str, float, float]) -> dict[str, Any]:
    """Return the report of a 90-second run. Each step is (name, start offset, duration)."""
    listed = [
        {"name": name, "started": 1000 + start, "elapsed": elapsed}
        for name, start, elapsed in steps
    ]
    nodes = [{"name": "cp-1", "steps": listed}, {"name": "cp-2", "steps": []}]
    return {"started": 1000.0, "elapsed": 90.0, "nodes": nodes}


def test_cpu_of_host_is_read_from_cgroup_v1(tmp_path: Path) -> None:
    group = tmp_path / "cpu,cpuacct" / "above" / "second-cp-1"
    group.mkdir(parents=True)
    (group / "cpuacct.usage").write_text("2500000000\n")
    assert read_cgroup_cpu_seconds(tmp_path, V1, "second-cp-1") == 2.5


def test_cpu_of_host_is_read_from_cgroup_v2(tmp_path: Path) -> None:
    group = tmp_path / "above" / "second-cp-1"
    group.mkdir(parents=True)
    (group / "cpu.stat").write_text("usage_usec 1500000\nuser_usec 1\n")
    assert read_cgroup_cpu_seconds(tmp_path, V2, "second-cp-1") == 1.5


def test_cpu_of_unknown_group_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="second-cp-2"):
        read_cgroup_cpu_seconds(tmp_path, V1, "second-cp-2")


def test_member_counts_from_end_of_preparation() -> None:
    steps = make_report(
        ("preflight", 0, 2), ("prepare", 2, 20), ("prepare: Install", 3, 5), ("deploy", 30, 40)
    )
    assert compute_seconds_after_preparation(steps, "cp-1") == 68


def test_member_without_preparation_counts_from_its_deployment() -> None:
    steps = make_report(("preflight", 0, 2), ("deploy: Install", 6, 5), ("deploy", 5, 40))
    assert compute_seconds_after_preparation(steps, "cp-1") == 85


def test_etcd_must_have_exactly_the_expected_voters() -> None:
    voter = {"name": "bootstrap"}
    assert cluster.find_member_problems([voter, {"name": "cp-1"}], ["cp-1", "bootstrap"]) == []
    assert cluster.find_member_problems([voter], ["cp-1", "bootstrap"])
    learner = {"name": "cp-1", "isLearner": True}
    [problem] = cluster.find_member_problems([voter, learner], ["bootstrap", "cp-1"])
    assert problem == "etcd has the voters bootstrap among 2 members"


def test_node_without_conditions_is_not_ready() -> None:
    assert not cluster.is_ready({"status": {}})
    assert not cluster.is_ready(
        {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
    )
    assert cluster.is_ready({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})


def test_scenarios_of_every_other_round_are_reversed() -> None:
    assert [list(order_for_round("abc", round_number)) for round_number in range(2)] == [
        ["a", "b", "c"],
        ["c", "b", "a"],
    ]


def test_medians_of_measured_scenarios_are_compared() -> None:
    results = Results()
    for seconds in (90.0, 30.0, 40.0):
        results.add("expand", Run(seconds, {"bootstrap": 50.0, "cp-1": 10.0}, 1.0))
        results.add("ssh script", Run(seconds / 2))
    lines = list(build_rows(results))
    [time_row, cpu] = [line for line in lines if isinstance(line, ComparisonRow)]
    assert (time_row.ours, time_row.baseline, time_row.limit, time_row.aim) == (
        40.0,
        20.0,
        2.3,
        1.2,
    )
    assert (cpu.ours, cpu.baseline, cpu.ok) == (60.0, 110, True)


def test_comparisons_have_the_expected_limits() -> None:
    limits = {
        (comparison.ours, comparison.baseline): (comparison.limit, comparison.aim)
        for comparison in measure.COMPARISONS
    }
    assert limits[("expand", "hand")] == (0.85, 0.45)
    assert limits[("expand on MetalK8s", "hand on MetalK8s")] == (0.6, 0.5)
    assert limits[("prepared on MetalK8s", "hand on MetalK8s")] == (0.22, 0.2)
    assert limits[("prepared worker on MetalK8s", "deploy step of a prepared worker")] == (1.3, 1.2)
    assert limits[("snapshot", "etcdctl snapshot")] == (1.5, 1)
    assert limits[("expand", "ssh script")] == (2.3, 1.2)
    assert limits[("expand", "playbook")] == (1, 2)
    assert limits[("prepared member", "kubeadm member")] == (0.6, 0.35)
    assert limits[("worker", "kubeadm worker")] == (8, 5)
    assert limits[("expand again", "test.arg")] == (2, 1.5)
    assert limits[("expand during writes", "kubeadm member")] == (1, 0.5)
    assert limits[("member during writes", "kubeadm member")] == (1, 0.5)


@pytest.mark.parametrize(
    ("title", "limit"),
    [
        ("restarts", 0.0),
        ("downtime", 0.0),
        ("etcd gap", 3.0),
        ("prepared: failures", 0.0),
        ("prepared: restarts", 0.0),
        ("unprepared: failures", 0.0),
        ("unprepared: restarts", 0.0),
    ],
)
def test_disturbance_in_one_round_misses_the_limit(title: str, limit: float) -> None:
    results = Results()
    results.add_value(title, limit)
    results.add_value(title, limit)
    assert [line.ok for line in build_rows(results)] == [True]

    results.add_value(title, limit + 0.5)

    [line] = build_rows(results)
    assert isinstance(line, LimitRow)
    assert (line.value, line.ok) == (limit + 0.5, False)
    assert "MISSED" in str(line)


def test_row_is_reported_once_right_after_its_last_round(monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[object] = []

    def add_value(results: Results) -> None:
        events.append("value")
        results.add_value("etcd gap", len(events))

    scenarios = {"other": lambda results: events.append("other"), "value": add_value}
    monkeypatch.setenv("WORKS", "other,value")
    monkeypatch.setenv("ROUNDS", "2")
    monkeypatch.setenv("LAB_AS_IT_IS", "1")
    monkeypatch.setenv("KEEP_LAB", "1")
    with mock.patch.object(measure, "WORKS_ON_METALK8S", scenarios):
        for line in measure.run_benchmarks():
            assert isinstance(line, LimitRow)
            events.append(line.value)

    assert events == ["other", "value", "value", 3, "other"]


@pytest.mark.parametrize(
    ("writes", "gap", "gap_at"),
    [
        pytest.param([101, 102, 108, 109], 6, 2, id="writes resume"),
        pytest.param([101, 102], 8, 2, id="writes never resume"),
        pytest.param([], 10, 0, id="no write succeeds"),
    ],
)
def test_longest_gap_between_etcd_writes(writes: list[float], gap: float, gap_at: float) -> None:
    summary = write_etcd.summarize(100, writes, 110)
    assert summary == {"writes": len(writes), "gap": gap, "gap_at": gap_at}


def test_inventory_defines_what_the_playbook_uses() -> None:
    sums = playbook.parse_checksums("aa  node.tar\nbb  images/etcd.tar\n")
    assert sums == {"node.tar": "aa", "images/etcd.tar": "bb"}
    inventory = yaml.safe_load(yaml.safe_dump(playbook.build_inventory(NODES, "/config", sums)))[
        "all"
    ]
    assert set(inventory["children"]["control_plane"]["hosts"]) == {"cp-1", "cp-2"}
    assert "coredns" in inventory["hosts"]["infra-1"]["images"]
    plays = yaml.safe_load((cluster.HERE / "playbook.yaml").read_text())
    assert {play["hosts"] for play in plays} == set(inventory["children"])


def test_expansion_prints_its_progress_lines(capsys: pytest.CaptureFixture[str]) -> None:
    report = make_report(("prepare", 1, 80))
    progress = "[02:47] cp-1      prepare: retrying\n"
    process = subprocess.CompletedProcess([], 0, json.dumps(report), progress)
    with (
        mock.patch("subprocess.run", return_value=process),
        mock.patch("bench.expansion.lab.read_cpu_seconds", return_value=0.0),
        mock.patch.object(salt, "verify"),
    ):
        assert salt.expand()[1] == report
    assert progress in capsys.readouterr().out

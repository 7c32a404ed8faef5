"""What the master has room for, from its configuration and from /proc."""

from __future__ import annotations

from pathlib import Path

import pytest

from metalk8s_expand.clients.salt import capacity


@pytest.fixture
def proc(tmp_path: Path) -> str:
    """Return a /proc of a host with 8 GB, whose master may open 4,096 files."""
    (tmp_path / "meminfo").write_text("MemTotal:        8000000 kB\nMemFree:  1 kB\n")
    (tmp_path / "7").mkdir()
    (tmp_path / "7" / "limits").write_text(
        "Limit                     Soft Limit           Hard Limit           Units\n"
        "Max open files            1024                 4096                 files\n"
    )
    (tmp_path / "pid").write_text("7\n")
    return str(tmp_path)


@pytest.mark.parametrize(
    ("threads", "cores", "wanted", "most", "remedy"),
    [
        (12, 8, 11, None, ""),
        (12, 8, 100, 11, "set worker_threads to 101 or more, and restart it"),
        (101, 8, 39, None, ""),
        (101, 8, 100, 39, "give it more, until free -m shows 20000"),
        (101, 2, 10, None, ""),
        (101, 2, 32, 10, "give it 7"),
        (101, 0, 39, None, ""),
    ],
)
def test_scarcest_resource_limits_deployments(
    proc: str, threads: int, cores: int, wanted: int, most: int | None, remedy: str
) -> None:
    of_a_core = "processor\t: {}\nmodel name\t: a processor\n\n"
    (Path(proc) / "cpuinfo").write_text("".join(map(of_a_core.format, range(cores))))
    limit = capacity.find_deployment_limit({"worker_threads": threads}, wanted, proc)
    assert (limit.most if limit else None, limit.remedy if limit else "") == (most, remedy)


def test_fleet_needs_open_files(proc: str) -> None:
    opts = {"pidfile": f"{proc}/pid"}
    assert capacity.find_open_file_problems(opts, 1_500, proc) == []
    [problem] = capacity.find_open_file_problems(opts, 5_000, proc)
    assert "5000 minions need 11000 open files of the master, and it may open 4096" in problem
    assert capacity.find_open_file_problems({"pidfile": "/absent"}, 5_000, proc) == []

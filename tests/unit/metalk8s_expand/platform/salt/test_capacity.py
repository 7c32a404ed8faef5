"""The master's limits on concurrent deployments and on open files."""

from __future__ import annotations

from pathlib import Path

import mock
import pytest

from metalk8s_expand.platform.salt import capacity


@pytest.fixture
def proc(tmp_path: Path) -> str:
    """Return a /proc in which the master may open 4,096 files."""
    (tmp_path / "7").mkdir()
    (tmp_path / "7" / "limits").write_text(
        "Limit                     Soft Limit           Hard Limit           Units\n"
        "Max open files            1024                 4096                 files\n"
    )
    (tmp_path / "pid").write_text("7\n")
    return str(tmp_path)


@pytest.mark.parametrize(
    ("threads", "cores", "desired", "maximum", "hint"),
    [
        (12, 8, 11, None, ""),
        (12, 8, 100, 11, "set worker_threads to 101 or more, and restart it"),
        (101, 8, 39, None, ""),
        (101, 8, 100, 39, "add memory until free -m shows a total of 20000"),
        (101, 2, 10, None, ""),
        (101, 2, 32, 10, "give it 7 CPU cores"),
        (101, 0, 39, None, ""),
    ],
)
def test_scarcest_resource_limits_deployments(
    threads: int, cores: int, desired: int, maximum: int | None, hint: str
) -> None:
    with (
        mock.patch("psutil.cpu_count", return_value=cores),
        mock.patch("psutil.virtual_memory", return_value=mock.Mock(total=8_000_000 * 1024)),
    ):
        limit = capacity.find_deployment_limit({"worker_threads": threads}, desired)

    assert (limit.maximum if limit else None, str(limit.hint) if limit else "") == (maximum, hint)


def test_large_cluster_exceeds_open_file_limit(proc: str) -> None:
    opts = {"pidfile": f"{proc}/pid"}
    assert capacity.find_open_file_problems(opts, 1_500, proc) == []
    [problem] = capacity.find_open_file_problems(opts, 5_000, proc)
    assert "needs 11000 open files for 5000 minions, but its limit is 4096" in str(problem)
    assert capacity.find_open_file_problems({"pidfile": "/absent"}, 5_000, proc) == []

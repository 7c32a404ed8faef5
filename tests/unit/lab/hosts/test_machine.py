"""Test that the machine check reports every problem with a hint."""

from dataclasses import replace

import pytest
from metalk8s_lab.hosts.machine import Facts, find_problems, raise_inotify_limit

GIB = 1024**3
GOOD = Facts(
    system="Linux",
    is_root=True,
    can_start_containers=True,
    has_apt=True,
    free_memory_bytes=16 * GIB,
    free_disk_bytes=60 * GIB,
    has_cached_artifacts=False,
    is_lab_running=False,
    missing_kernel_features=(),
)


def test_good_machine_has_no_problems():
    assert find_problems(GOOD) == []


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"system": "Darwin"}, "needs Linux, this is Darwin"),
        ({"is_root": False}, "sudo"),
        ({"can_start_containers": False}, "namespaces"),
        ({"has_apt": False}, "apt-get"),
        ({"free_memory_bytes": 4 * GIB}, "4.0 GiB of memory are free, 8 are needed"),
        ({"free_disk_bytes": 12 * GIB}, "12.0 GiB of disk are free, 25 are needed"),
        (
            {"free_disk_bytes": 3 * GIB, "has_cached_artifacts": True},
            "3.0 GiB of disk are free, 10 are needed",
        ),
        ({"missing_kernel_features": ("overlay",)}, "CONFIG_OVERLAY_FS"),
    ],
)
def test_machine_problem_is_reported_with_its_value(change, text):
    (problem,) = find_problems(replace(GOOD, **change))
    assert text in problem


def test_all_machine_problems_are_reported_together():
    facts = replace(
        GOOD,
        is_root=False,
        has_apt=False,
        free_memory_bytes=0,
        free_disk_bytes=0,
        missing_kernel_features=("bridge", "veth"),
    )
    assert len(find_problems(facts)) == 6


@pytest.mark.parametrize(
    "change",
    [
        {"free_memory_bytes": 2 * GIB, "is_lab_running": True},
        {"free_disk_bytes": 12 * GIB, "has_cached_artifacts": True},
    ],
)
def test_resources_of_existing_lab_are_not_required_again(change):
    assert find_problems(replace(GOOD, **change)) == []


@pytest.mark.parametrize(("before", "after"), [("128\n", 4096), ("8192\n", 8192)])
def test_inotify_limit_is_raised_and_never_lowered(tmp_path, before, after):
    limit = tmp_path / "max_user_instances"
    limit.write_text(before)
    raise_inotify_limit(limit)
    assert int(limit.read_text()) == after

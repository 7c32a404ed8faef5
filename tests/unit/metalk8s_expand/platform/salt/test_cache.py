"""Tests of the cache: files are complete and private, and old plans are deleted."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.salt import cache


@pytest.fixture
def opts(tmp_path: Path) -> dict[str, Any]:
    return {"cachedir": str(tmp_path)}


def test_plan_is_found_by_digest_prefix(opts: dict[str, Any]) -> None:
    cache.save_plan(opts, {"digest": "abc1", "asked": None})
    cache.save_plan(opts, {"digest": "abd2", "asked": ["w-1"]})
    assert cache.load_plan(opts, "abd") == {"digest": "abd2", "asked": ["w-1"]}
    assert cache.load_plan(opts, "ab") is None
    assert cache.load_plan(opts, "x") is None
    assert cache.load_plan(opts, "../plan-abc1") is None


def test_the_newest_plans_are_kept(opts: dict[str, Any]) -> None:
    directory = cache.ensure_directory(opts)
    # save_plan lists the directory on every call, so it is too slow to create the old plans.
    for number in range(cache.MAX_STORED_PLANS + 3):
        path = directory / f"plan-d{number:03}.json"
        path.write_text("{}")
        os.utime(path, (number, number))
    cache.save_plan(opts, {"digest": "last"})
    kept = sorted(path.stem for path in directory.glob("plan-*.json"))
    assert len(kept) == cache.MAX_STORED_PLANS
    assert ("plan-last" in kept, "plan-d000" in kept) == (True, False)


@pytest.mark.parametrize(("configured", "count"), [({}, 200), ({"keep_reports": "3"}, 3)])
def test_newest_reports_are_kept(
    opts: dict[str, Any], configured: dict[str, int], count: int
) -> None:
    opts["metalk8s_expand"] = configured
    for number in range(count + 2):
        (cache.ensure_directory(opts) / f"report-{number:03}.json").write_text("{}")
    cache.save_report(opts, {"id": "999"})
    kept = list(cache.index_reports(opts))
    assert (len(kept), kept[0], kept[-1]) == (count, "003", "999")


def test_report_is_stored_as_compact_json(opts: dict[str, Any]) -> None:
    report = {"id": "1", "nodes": [{"name": f"w-{number}", "ok": True} for number in range(3)]}
    kept = cache.save_report(opts, report)
    assert cache.load_report(kept) == report
    assert not re.search(r"\s", kept.read_text())


def test_large_report_is_compressed_and_read_again(opts: dict[str, Any]) -> None:
    steps = [{"name": f"deploy: state {number}", "ok": True} for number in range(35)]
    nodes = [{"name": f"w-{number}", "steps": steps} for number in range(1000)]
    report = {"id": "20261219003103", "nodes": nodes}
    kept = cache.save_report(opts, report)
    assert kept.stat().st_size < 500_000
    assert cache.load_report(kept) == report
    assert cache.index_reports(opts) == {"20261219003103": kept}
    kept.write_bytes(kept.read_bytes()[:1000])
    assert cache.load_report(kept) is None


@pytest.mark.parametrize("number", [0, -1, "many", True, None])
def test_invalid_keep_reports_falls_back_to_default(
    opts: dict[str, Any], caplog: pytest.LogCaptureFixture, number: object
) -> None:
    opts["metalk8s_expand"] = {"keep_reports": number}
    for name in ("1", "2", "3"):
        cache.save_report(opts, {"id": name})
    assert list(cache.index_reports(opts)) == ["1", "2", "3"]
    assert "metalk8s_expand:keep_reports" in caplog.text


def test_file_is_written_only_when_text_differs(tmp_path: Path) -> None:
    path = Path(cache.store_file(str(tmp_path / "new" / "keys"), "n", "one\n"))
    os.utime(path, (1, 1))
    cache.store_file(str(tmp_path / "new" / "keys"), "n", "one\n")
    assert path.stat().st_mtime == 1
    cache.store_file(str(tmp_path / "new" / "keys"), "n", "two\n")
    assert (path.read_text(), list(path.parent.iterdir())) == ("two\n", [path])
    assert [each.stat().st_mode & 0o077 for each in (path, *path.parents[:2])] == [0, 0, 0]

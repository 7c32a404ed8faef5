"""Test that a missed limit is reported and sets the exit code."""

from __future__ import annotations

import types
from collections.abc import Iterator

import mock
import pytest

from bench import __main__ as program
from bench import rows
from bench.rows import ComparisonRow, MeasurementRow, Row


@pytest.mark.parametrize(
    ("ours", "baseline", "limit", "is_speedup", "ratio", "ok"),
    [
        (3.0, 2.0, 1.5, False, 1.5, True),
        (3.1, 2.0, 1.5, False, 1.55, False),
        (1.0, 4.0, 4.0, True, 4.0, True),
        (1.0, 3.9, 4.0, True, 3.9, False),
        (0.0, 1.0, 0.0, False, 0.0, True),
        (1.0, 1.0, 0.0, False, 1.0, False),
    ],
)
def test_row_reports_whether_its_ratio_is_within_the_limit(
    ours: float, baseline: float, limit: float, is_speedup: bool, ratio: float, ok: bool
) -> None:
    row = ComparisonRow("it", ours, "the baseline", baseline, limit, is_speedup)
    assert row.ratio == pytest.approx(ratio)
    assert row.ok is ok
    assert ("MISSED" not in str(row)) is ok


@pytest.mark.parametrize(
    ("ours", "is_speedup", "suffix"),
    [
        (1.0, False, "; aim <= 0.5 reached"),
        (1.5, False, "; aim <= 0.5 not reached"),
        (4.0, True, "; aim >= 0.5 reached"),
    ],
)
def test_missed_aim_is_reported_and_is_not_a_failure(
    ours: float, is_speedup: bool, suffix: str
) -> None:
    row = ComparisonRow(
        "it", ours, "the baseline", 2, 0.5 if is_speedup else 1, is_speedup, aim=0.5
    )
    assert str(row).endswith(suffix)
    assert row.ok


def test_functions_alternate_and_reverse_every_other_round() -> None:
    calls: list[str] = []
    rows.time_alternately(3, lambda: calls.append("a"), lambda: calls.append("b"))
    assert "".join(calls) == "abbaab"


def test_table_contains_all_lines() -> None:
    head, *lines = rows.format_table(
        [ComparisonRow("it", 1, "the baseline", 2, 3), MeasurementRow("that", 4, "MB")]
    ).splitlines()
    assert [line.split()[0] for line in (head, *lines)] == ["benchmark", "it", "that"]


@pytest.mark.parametrize(
    ("lines", "code"),
    [
        ([ComparisonRow("it", 1, "the baseline", 2, 3), MeasurementRow("that", 4)], 0),
        ([ComparisonRow("it", 9, "the baseline", 2, 3), MeasurementRow("that", 4)], 1),
        ([], 1),
    ],
)
def test_exit_code_is_one_for_missed_limit_or_no_rows(lines: list[Row], code: int) -> None:
    def measured() -> Iterator[Row]:
        yield from lines

    with mock.patch.object(
        program.importlib,
        "import_module",
        lambda name: types.SimpleNamespace(run_benchmarks=measured),
    ):
        assert program.main(["api"]) == code


def test_unknown_part_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        program.main(["kube"])
    assert "kube" in capsys.readouterr().err


def test_part_on_real_hosts_runs_only_on_request() -> None:
    assert not {*program.OPTIONAL_PARTS} & {*program.PARTS}

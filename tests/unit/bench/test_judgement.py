"""Test which measurements fail the benchmarks, and what a run prints and returns."""

from __future__ import annotations

from collections.abc import Iterator

import mock
import pytest

from bench import __main__ as program
from bench import lab, limits
from bench.__main__ import Part
from bench.limits import Guard
from bench.rows import Row, Sample, compare

GUARDS = {name: guard for name, guard in vars(limits).items() if isinstance(guard, Guard)}
COUNTS = ("BYSTANDER_JOBS", "STALLS", "FAILED_CONNECTIONS", "RESTARTS")
NOISY = (
    "WRITE_GAP",
    "VOLUME_RELEASE",
    "OLD_PODS",
    "REBOOT_IN_PREPARE",
    "REBOOT_IN_DEPLOY",
)
GUARD = Guard("ours / theirs", median=2, noise=0.25)


def passes(guard: Guard, *values: float) -> bool:
    return Row(guard, [Sample(guard, value) for value in values]).ok


def make_part(name: str, *outcomes: float | Exception, needs_lab: bool = True) -> Part:
    """Return a part with one round for each outcome. Its row has the limit of ``GUARD``."""
    remaining = iter(outcomes)

    def measure_round() -> Iterator[Sample]:
        outcome = next(remaining)
        if isinstance(outcome, Exception):
            raise outcome
        yield Sample(Guard(name, GUARD.median, GUARD.noise), outcome)

    return Part(name, measure_round, len(outcomes), needs_lab=needs_lab)


def run(*parts: Part, selection: tuple[str, ...] = ()) -> int:
    with mock.patch.object(program, "PARTS", parts):
        return program.main(selection)


def read_results(capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Return the lines of the final table, with single spaces."""
    table = capsys.readouterr().out.partition("== results\n")[2]
    return [" ".join(line.split()) for line in table.splitlines()]


@pytest.fixture(autouse=True)
def lab_command(monkeypatch: pytest.MonkeyPatch) -> Iterator[mock.Mock]:
    for name in ("ROUNDS", "KEEP_LAB", "LAB_AS_IT_IS"):
        monkeypatch.delenv(name, raising=False)
    with mock.patch.object(lab, "on"), mock.patch.object(lab, "lab") as command:
        yield command


@pytest.mark.parametrize("name", GUARDS)
def test_recorded_median_passes(name: str) -> None:
    assert passes(GUARDS[name], GUARDS[name].median)


@pytest.mark.parametrize("name", [name for name in GUARDS if name not in (*COUNTS, *NOISY)])
def test_slowdown_of_30_percent_fails(name: str) -> None:
    assert not passes(GUARDS[name], GUARDS[name].median * 1.3)


def test_only_the_noisy_guards_are_marked() -> None:
    assert {name for name, guard in GUARDS.items() if guard.only_catches} == set(NOISY)


@pytest.mark.parametrize(
    ("guard", "value"),
    [
        (limits.FAILED_CONNECTIONS, 1),
        (limits.RESTARTS, 1),
        pytest.param(limits.WRITE_GAP, 1.1, id="election"),
    ],
)
def test_disruption_in_one_round_fails(guard: Guard, value: float) -> None:
    assert not passes(guard, 0, value, 0)


def test_time_is_judged_by_the_median_round() -> None:
    assert passes(GUARD, 2, 9, 2.25)
    assert not passes(GUARD, 0, 2.26, 2.26)


def test_row_shows_its_rounds_median_spread_and_limit() -> None:
    row = Row(GUARD, [compare(GUARD, 6, 2), compare(GUARD, 8, 4), compare(GUARD, 2.5, 1)])

    assert " ".join(str(row).split()) == (
        "ours / theirs median 2.5 spread 1 limit 2.25 EXCEEDED"
        " rounds: 3 (6.00 / 2.00 s), 2 (8.00 / 4.00 s), 2.5 (2.50 / 1.00 s)"
    )


def test_figure_without_a_guard_cannot_fail() -> None:
    row = Row("seconds", [Sample("seconds", 1e6)])

    assert row.ok
    assert "limit" not in str(row)


@pytest.mark.parametrize(("value", "code"), [(2, 0), (2.6, 1)])
def test_exit_code_says_whether_a_limit_is_exceeded(value: float, code: int) -> None:
    assert run(make_part("a", value), make_part("b", 2)) == code


def test_run_without_results_fails() -> None:
    assert run(Part("a", lambda: iter(()))) == 1


def test_crash_fails_the_run_and_loses_no_results(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(make_part("a", 2, RuntimeError()), make_part("b", 1)) == 1

    assert read_results(capsys) == [
        "a median 2 spread 0 limit 2.25 ok",
        "rounds: 2",
        "b median 1 spread 0 limit 2.25 ok",
        "rounds: 1",
        "CRASHED: a",
    ]


def test_part_without_the_lab_runs_although_the_lab_fails(
    lab_command: mock.Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    lab_command.side_effect = RuntimeError

    assert run(make_part("a", 2), make_part("b", 1, needs_lab=False)) == 1

    assert [line.split()[0] for line in read_results(capsys)] == ["b", "rounds:", "CRASHED:"]


def test_row_is_printed_before_its_part_continues(capsys: pytest.CaptureFixture[str]) -> None:
    def measure_round() -> Iterator[Sample]:
        yield Sample(GUARD, 2)
        assert GUARD.title in capsys.readouterr().out

    assert run(Part("a", measure_round)) == 0


@pytest.mark.parametrize(
    ("variable", "commands"),
    [
        (None, ["destroy", "up", "snapshot", "destroy"]),
        ("KEEP_LAB", ["destroy", "up", "snapshot"]),
        ("LAB_AS_IT_IS", []),
    ],
)
def test_parts_share_one_lab(
    variable: str | None,
    commands: list[str],
    lab_command: mock.Mock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if variable:
        monkeypatch.setenv(variable, "1")

    run(make_part("a", 2), make_part("b", 2))

    assert [call.args[0] for call in lab_command.mock_calls] == commands


def test_parts_and_rounds_can_be_selected(
    lab_command: mock.Mock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ROUNDS", "2")

    run(make_part("a", 2), make_part("b", 1, 2, 3, needs_lab=False), selection=("b",))

    assert read_results(capsys)[1:] == ["rounds: 1, 2"]
    lab_command.assert_not_called()


@pytest.mark.parametrize(
    ("part", "rounds", "message"), [("kube", "", "unknown: kube"), ("a", "0", "ROUNDS must")]
)
def test_invalid_selection_is_rejected(
    part: str,
    rounds: str,
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("ROUNDS", rounds)

    with pytest.raises(SystemExit, match="2"):
        run(make_part("a", 2), selection=(part,))

    assert message in capsys.readouterr().err

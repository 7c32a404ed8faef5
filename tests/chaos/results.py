"""Store the result of each run as a JSON line, so that a long series of runs can be resumed."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.chaos.cases import Case, Replacement

GOOD, BAD, MISSED = "good", "bad", "missed"
Result = Mapping[str, Any]


class Results:
    """The results file. If a case has several lines, the last one counts."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, result: Result) -> None:
        """Append a result; a truncated line before it (after a kill) does not corrupt it."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        text = json.dumps(result, default=str) + "\n"
        is_truncated = (
            self.path.exists()
            and self.path.stat().st_size
            and not self.path.read_bytes().endswith(b"\n")
        )
        with self.path.open("a", encoding="utf-8") as file:
            file.write(f"\n{text}" if is_truncated else text)

    def of(self, code: str) -> dict[str, Result]:
        """Return the last result of each run of this code by the run's name."""
        return {
            str(result["name"]): result for result in self._read() if result.get("code") == code
        }

    def _read(self) -> Iterable[Result]:
        if not self.path.exists():
            return
        for line in self.path.read_text(encoding="utf-8").splitlines():
            try:
                result = json.loads(line)
            except ValueError:
                continue
            if isinstance(result, dict) and "name" in result:
                yield result


def made(cases: Sequence[Case], known: Mapping[str, Result]) -> dict[str, Result]:
    """Return the results of these cases, ignoring results of a different case of the same name."""
    return {
        case.name: known[case.name]
        for case in cases
        if known.get(case.name, {}).get("case") == _plain(case)
    }


def remaining(cases: Sequence[Case], known: Mapping[str, Result]) -> list[Case]:
    """Return the cases that have not passed with this code."""
    good = {name for name, result in made(cases, known).items() if result["outcome"] == GOOD}
    return [case for case in cases if case.name not in good]


def chains(
    cases: Sequence[Case], known: Mapping[str, Result], length: Callable[[str], int]
) -> list[list[Case]]:
    """Group the cases into chains. A chain is one run with the same fault at distant boundaries.

    ``length`` returns the maximum chain length for a kind of fault. A random case runs alone. So
    does a case that has failed, to show which case of its chain caused the failure.
    """
    failed_names = {
        name for name, result in made(cases, known).items() if result["outcome"] != GOOD
    }
    single_runs: list[list[Case]] = []
    groups: dict[tuple[str, Replacement | None, bool], list[Case]] = {}
    for case in cases:
        if case.seed is not None or case.name in failed_names:
            single_runs.append([case])
        else:
            groups.setdefault((case.kind, case.replacement, case.prepares), []).append(case)
    return [
        *(chain for (kind, *_), group in groups.items() for chain in _spread(group, length(kind))),
        *single_runs,
    ]


def _spread(cases: Sequence[Case], length: int) -> list[list[Case]]:
    count = -(-len(cases) // length)
    return [list(cases[first::count]) for first in range(count)]


def _plain(case: Case) -> Any:
    """Return the case as it is after a round trip through JSON."""
    return json.loads(json.dumps(case.as_dict(), default=str))


def summary(cases: Sequence[Case], known: Mapping[str, Result]) -> str:
    """Return the table of all selected runs with its totals."""
    results_by_name = made(cases, known)
    rows = [_row(case, results_by_name.get(case.name)) for case in cases]
    results = list(results_by_name.values())
    failed = [result for result in results if result["outcome"] != GOOD]
    longest_pause = max((float(result.get("pause", 0)) for result in results), default=0.0)
    lines = [
        *rows,
        "",
        (
            f"{len(cases)} runs: {len(results) - len(failed)} good, {len(failed)} not,"
            f" {len(cases) - len(results)} not made"
        ),
        (
            f"lost writes: {_total(results, 'lost')}; split clusters: {_total(results, 'split')}; manual"
            f" steps: {_total(results, 'manual')}"
        ),
        f"longest pause between two acknowledged writes: {longest_pause:.1f} s",
        f"acknowledged writes: {_total(results, 'writes')}",
    ]
    seeds = [str(result["seed"]) for result in failed if result.get("seed") is not None]
    if seeds:
        lines.append(f"seeds that failed: {', '.join(seeds)}")
    return "\n".join(lines)


def all_good(cases: Sequence[Case], known: Mapping[str, Result]) -> bool:
    """Return whether every case has run and passed. Return False if there are no cases."""
    return bool(cases) and not remaining(cases, known)


def _row(case: Case, result: Result | None) -> str:
    if result is None:
        return f"{case.name:<40} {case.kind:<18} {'-':<7}"
    if "within" in result:
        return (
            f"{case.name:<40} {case.kind:<18} {result['outcome']:<7} in the run of"
            f" {result['within']}"
        )
    pause, took = float(result.get("pause", 0)), float(result.get("took", 0))
    codes = ",".join(str(attempt.get("code")) for attempt in result.get("attempts", ()))
    text = (
        f"{case.name:<40} {case.kind:<18} {result['outcome']:<7} {took:>6.0f} s  pause"
        f" {pause:>5.1f} s  exit codes {codes}"
    )
    first_problem = next(iter(result.get("problems", ())), "")
    return text + (
        f"\n    {first_problem.splitlines()[0]}\n    {result.get('evidence', '')}"
        if first_problem
        else ""
    )


def _total(items: Iterable[Result], key: str) -> int:
    return sum(int(result.get(key, 0)) for result in items)

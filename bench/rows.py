"""The rows of the benchmarks' result table, and helpers for timing code."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass


@dataclass(frozen=True)
class ComparisonRow:
    """A result that compares this extension with a baseline, and has a limit on their ratio.

    The baseline is usually another tool that does the same work. It can also be a fixed budget.
    """

    # What was measured.
    title: str
    # The extension's value, in ``unit``.
    ours: float
    # What it is compared with.
    baseline_title: str
    # The baseline's value, in ``unit``.
    baseline: float
    # The highest acceptable ratio, or the lowest if ``is_speedup`` is set.
    limit: float
    # Whether the ratio is baseline / ours (higher is better) instead of ours / baseline.
    is_speedup: bool = False
    unit: str = "s"
    # A stricter target for the same ratio. Missing it is reported, but is not a failure.
    aim: float | None = None

    @property
    def ratio(self) -> float:
        return self.baseline / self.ours if self.is_speedup else self.ours / self.baseline

    @property
    def ok(self) -> bool:
        return self._meets(self.limit)

    def __str__(self) -> str:
        relation = ">=" if self.is_speedup else "<="
        outcome = "ok" if self.ok else "MISSED"
        return (
            f"{self.title:<62} {self.ours:>8.3f} {self.unit:<2}"
            f" {self.baseline:>8.3f} {self.unit:<2}"
            f" {self.ratio:>7.2f} {relation} {self.limit:<5g} {outcome:<6}"
            f"  baseline: {self.baseline_title}"
            f"{self._format_aim(relation)}"
        )

    def _meets(self, limit: float) -> bool:
        return self.ratio >= limit if self.is_speedup else self.ratio <= limit

    def _format_aim(self, relation: str) -> str:
        if self.aim is None:
            return ""
        outcome = "reached" if self._meets(self.aim) else "not reached"
        return f"; aim {relation} {self.aim:g} {outcome}"


@dataclass(frozen=True)
class MeasurementRow:
    """A result that is only informative: it has no baseline and no limit, so it cannot fail."""

    title: str
    value: float
    unit: str = "s"
    ok: bool = True

    def __str__(self) -> str:
        return f"{self.title:<62} {self.value:>8.3f} {self.unit}"


@dataclass(frozen=True)
class LimitRow:
    """A result with an absolute limit: it fails if ``value`` exceeds ``limit``."""

    title: str
    value: float
    limit: float
    unit: str = "s"
    # A stricter target. Missing it is reported, but is not a failure.
    aim: float | None = None

    @property
    def ok(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        outcome = "ok" if self.ok else "MISSED"
        text = (
            f"{self.title:<62} {self.value:>8.3f} {self.unit:<22} <= {self.limit:<5g} {outcome:<6}"
        )
        if self.aim is None:
            return text.rstrip()
        aim_outcome = "reached" if self.value <= self.aim else "not reached"
        return f"{text}  aim <= {self.aim:g} {aim_outcome}"


Row = ComparisonRow | MeasurementRow | LimitRow


def time_call(work: Callable[[], object]) -> float:
    """Call ``work`` once, and return the elapsed wall-clock seconds."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def time_alternately(rounds: int, *functions: Callable[[], object]) -> list[float]:
    """Time each function ``rounds`` times, and return the median seconds of each.

    The functions take turns, in reverse order every other round, so that the load of the machine
    affects all of them equally.
    """
    durations: list[list[float]] = [[] for _ in functions]
    for round_number in range(rounds):
        order = list(range(len(functions)))
        if round_number % 2:
            order.reverse()
        for number in order:
            durations[number].append(time_call(functions[number]))
    return [statistics.median(samples) for samples in durations]


def format_table(lines: Iterable[Row]) -> str:
    """Format the results as a table that shows each ratio and whether it is within its limit."""
    header = f"{'benchmark':<62} {'ours':>11} {'baseline':>11} {'ratio':>7} {'limit':>8}"
    return "\n".join([header, *map(str, lines)])

"""Benchmark results, their limits, and helpers for timing code."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    """A measurement of this project and of a peer, in the same unit."""

    # The title of the row.
    what: str
    ours: float
    peer_title: str
    peer: float
    # The maximum of ours / peer or, with ``faster``, the minimum of peer / ours.
    limit: float
    faster: bool = False
    unit: str = "s"
    # A stricter target for the same ratio. Missing it is reported, but is not a failure.
    aim: float | None = None

    @property
    def ratio(self) -> float:
        return self.peer / self.ours if self.faster else self.ours / self.peer

    @property
    def ok(self) -> bool:
        return self._meets(self.limit)

    def __str__(self) -> str:
        relation = ">=" if self.faster else "<="
        outcome = "ok" if self.ok else "MISSED"
        return (
            f"{self.what:<62} {self.ours:>8.3f} {self.unit:<2} {self.peer:>8.3f} {self.unit:<2}"
            f" {self.ratio:>7.2f} {relation} {self.limit:<5g} {outcome:<6}  peer: {self.peer_title}"
            f"{self._format_aim(relation)}"
        )

    def _meets(self, limit: float) -> bool:
        return self.ratio >= limit if self.faster else self.ratio <= limit

    def _format_aim(self, relation: str) -> str:
        if self.aim is None:
            return ""
        outcome = "reached" if self._meets(self.aim) else "not reached"
        return f"; aim {relation} {self.aim:g} {outcome}"


@dataclass(frozen=True)
class Figure:
    """A measurement with neither a peer nor a limit."""

    what: str
    value: float
    unit: str = "s"
    ok: bool = True

    def __str__(self) -> str:
        return f"{self.what:<62} {self.value:>8.3f} {self.unit}"


@dataclass(frozen=True)
class Bounded:
    """A measurement without a peer, which must not exceed ``limit``."""

    what: str
    value: float
    limit: float
    unit: str = "s"
    aim: float | None = None

    @property
    def ok(self) -> bool:
        return self.value <= self.limit

    def __str__(self) -> str:
        outcome = "ok" if self.ok else "MISSED"
        text = (
            f"{self.what:<62} {self.value:>8.3f} {self.unit:<22} <= {self.limit:<5g} {outcome:<6}"
        )
        if self.aim is None:
            return text.rstrip()
        aim_outcome = "reached" if self.value <= self.aim else "not reached"
        return f"{text}  aim <= {self.aim:g} {aim_outcome}"


Line = Row | Figure | Bounded


def time_call(work: Callable[[], object]) -> float:
    """Return how many seconds a call of ``work`` takes."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def time_alternately(rounds: int, *functions: Callable[[], object]) -> list[float]:
    """Time each function ``rounds`` times, and return the median seconds of each.

    The functions take turns, in reverse order every other round, so that the load of the machine
    affects all of them equally.
    """
    durations: list[list[float]] = [[] for _ in functions]
    for turn in range(rounds):
        order = list(range(len(functions)))
        if turn % 2:
            order.reverse()
        for number in order:
            durations[number].append(time_call(functions[number]))
    return [statistics.median(samples) for samples in durations]


def median(work: Callable[[], object], times: int) -> float:
    """Call ``work`` repeatedly and return its median duration in seconds."""
    return time_alternately(times, work)[0]


def format_table(lines: Iterable[Line]) -> str:
    """Format the results as a table that shows each ratio and whether it is within its limit."""
    return "\n".join(
        [f"{'what':<62} {'ours':>11} {'peer':>11} {'ratio':>7} {'limit':>8}", *map(str, lines)]
    )

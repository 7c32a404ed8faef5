"""Collect the samples of all rounds into rows, judge them by their limits, and format them."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field

from bench.limits import Guard

TITLE_WIDTH = 58


@dataclass(frozen=True)
class Sample:
    """The value of a row in one round."""

    # A guard, or the title of a figure that has no limit.
    subject: Guard | str
    value: float
    # The measurements that the value was computed from.
    origin: str = ""


def compare(guard: Guard, ours: float, baseline: float, unit: str = "s") -> Sample:
    """Return the ratio of a measurement to its baseline from the same round."""
    return Sample(guard, ours / baseline, f"{ours:.2f} / {baseline:.2f} {unit}")


@dataclass
class Row:
    subject: Guard | str
    samples: list[Sample] = field(default_factory=list)

    @property
    def values(self) -> list[float]:
        return [sample.value for sample in self.samples]

    @property
    def ok(self) -> bool:
        if isinstance(self.subject, str):
            return True
        summarize = max if self.subject.judges_worst_round else statistics.median
        return summarize(self.values) <= self.subject.limit

    def __str__(self) -> str:
        title = self.subject if isinstance(self.subject, str) else self.subject.title
        median = statistics.median(self.values)
        spread = max(self.values) - min(self.values)
        summary = f"{title:<{TITLE_WIDTH}} median {median:<7.4g} spread {spread:<8.3g}"
        rounds = ", ".join(map(_format_sample, self.samples))
        return f"{summary} {self._format_verdict()}".rstrip() + f"\n    rounds: {rounds}"

    def _format_verdict(self) -> str:
        guard = self.subject
        if isinstance(guard, str):
            return ""
        verdict = f"limit {guard.limit:<5.4g} {'ok' if self.ok else 'EXCEEDED'}"
        if guard.judges_worst_round:
            verdict += " in the worst round"
        if guard.only_catches:
            verdict += f" (only catches {guard.only_catches})"
        return verdict


class Table:
    """The rows of a run, in the order of their first samples."""

    def __init__(self) -> None:
        self._rows: dict[Guard | str, Row] = {}

    def add(self, sample: Sample) -> Row:
        """Add a sample to its row, and return that row."""
        row = self._rows.setdefault(sample.subject, Row(sample.subject))
        row.samples.append(sample)
        return row

    @property
    def ok(self) -> bool:
        """Whether anything was measured, and no limit is exceeded."""
        return bool(self._rows) and all(row.ok for row in self._rows.values())

    def __str__(self) -> str:
        return "\n".join(["== results", *map(str, self._rows.values())])


def _format_sample(sample: Sample) -> str:
    origin = f" ({sample.origin})" if sample.origin else ""
    return f"{sample.value:.4g}{origin}"

"""Run the benchmarks and print a table. Exit with 1 if a limit is exceeded or a part crashes.

environment variables:
  ROUNDS=N        run each part N times, instead of its default
  KEEP_LAB=1      do not destroy the lab at the end
  LAB_AS_IT_IS=1  use a lab that was kept, with the code that it was created from, and keep it
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from bench import dead_host, fleet, lab, minion_jobs, plan, window, worker, write_gap
from bench.rows import Sample, Table


@dataclass(frozen=True)
class Part:
    name: str
    measure_round: Callable[[], Iterator[Sample]]
    default_rounds: int = 1
    # What the rounds share.
    set_up: Callable[[], None] | None = None
    needs_lab: bool = True


PARTS = (
    Part("plan", plan.measure_round, default_rounds=3, set_up=plan.set_up),
    Part("worker", worker.measure_round, default_rounds=3),
    Part("minion_jobs", minion_jobs.measure_round),
    Part("window", window.measure_round),
    Part("write_gap", write_gap.measure_round),
    Part("dead_host", dead_host.measure_round),
    Part("fleet", fleet.measure_round, needs_lab=False),
)


class Benchmark:
    """One run of some parts. ``rounds`` overrides their defaults."""

    def __init__(self, rounds: int | None) -> None:
        self._rounds = rounds
        self._table = Table()
        self._crashed: list[str] = []

    def run(self, parts: Sequence[Part]) -> int:
        """Run the parts, print the results, and return the exit code."""
        try:
            if lab_parts := [part for part in parts if part.needs_lab]:
                with self._survive_crash("the lab"), lab.provide():
                    self._run_parts(lab_parts)
            # An idle lab would compete with these for the CPU.
            self._run_parts([part for part in parts if not part.needs_lab])
        finally:
            print(f"\n{self._table}", *(f"CRASHED: {name}" for name in self._crashed), sep="\n")
        return 0 if self._table.ok and not self._crashed else 1

    def _run_parts(self, parts: Sequence[Part]) -> None:
        for part in parts:
            with self._survive_crash(part.name):
                self._run_part(part)

    def _run_part(self, part: Part) -> None:
        if part.set_up:
            part.set_up()
        rounds = self._rounds or part.default_rounds
        for number in range(1, rounds + 1):
            print(f"== {part.name}, round {number} of {rounds}", flush=True)
            for sample in part.measure_round():
                print(self._table.add(sample), flush=True)

    @contextmanager
    def _survive_crash(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception:
            traceback.print_exc()
            self._crashed.append(name)


def main(arguments: Sequence[str]) -> int:
    names = [part.name for part in PARTS]
    parser = argparse.ArgumentParser(
        prog="python -m bench",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("part", nargs="*", default=names, help=f"default: {' '.join(names)}")
    selected = parser.parse_args(arguments).part
    if unknown := sorted(set(selected) - set(names)):
        parser.error(f"unknown: {', '.join(unknown)}; the parts are {', '.join(names)}")
    rounds = os.environ.get("ROUNDS")
    if rounds and not (rounds.isdecimal() and int(rounds) > 0):
        parser.error(f"ROUNDS must be a positive number, not {rounds!r}")
    benchmark = Benchmark(int(rounds) if rounds else None)
    return benchmark.run([part for part in PARTS if part.name in selected])


def _print_lab_warnings_immediately() -> None:
    """Print the lab's warnings as they occur, so that the results are the last output.

    Importing Salt installs a root log handler that buffers records until the process exits.
    """
    logger = logging.getLogger("tests.lab")
    logger.addHandler(logging.StreamHandler())
    logger.propagate = False


if __name__ == "__main__":
    _print_lab_warnings_immediately()
    sys.exit(main(sys.argv[1:]))

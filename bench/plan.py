"""Time ``plan`` on a cluster of two nodes with three more to add, relative to Salt's startup."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator

from bench import lab, limits
from bench.rows import Sample, compare
from tests.lab.hosts import PILLAR, on

PLAN = "metalk8s_expand.plan"
BASELINE = "test.arg"
# A single call of one or two seconds varies by a quarter.
CALLS = 5


def set_up() -> None:
    lab.restore()
    declaration = on(lab.BOOTSTRAP, "cat", PILLAR).stdout
    on(lab.BOOTSTRAP, "tee", PILLAR, stdin=declaration.removesuffix(lab.ADDED_DECLARATIONS))
    # Without a deployed node, the plan would have no minion to ask.
    lab.time_expansion("infra-1")


def measure_round() -> Iterator[Sample]:
    """Alternate the calls and their order, so that the machine's load affects both equally."""
    seconds: dict[str, list[float]] = {PLAN: [], BASELINE: []}
    for number in range(CALLS):
        for function in (BASELINE, PLAN) if number % 2 else (PLAN, BASELINE):
            started = time.perf_counter()
            on(lab.BOOTSTRAP, "salt-run", function)
            seconds[function].append(time.perf_counter() - started)
    yield compare(
        limits.PLAN, statistics.median(seconds[PLAN]), statistics.median(seconds[BASELINE])
    )

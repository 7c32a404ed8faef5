"""Time what ``expand`` adds to MetalK8s's deployment of one prepared worker."""

from __future__ import annotations

from collections.abc import Iterator

from bench import lab, limits
from bench.rows import Sample, compare
from tests.lab.crashes import find_step

NODE = "worker-1"


def measure_round() -> Iterator[Sample]:
    lab.restore()
    lab.time_runner("metalk8s_expand.prepare", NODE)
    seconds, report = lab.time_expansion(NODE)
    yield compare(limits.WORKER, seconds, find_step(report, "deploy")["elapsed"])

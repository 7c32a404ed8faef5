"""Measure how much longer commands take on Salt 3002, where they run in a child process.

Two labs run side by side, with the imitations of MetalK8s 133 (Salt 3002.9) and 134 (Salt 3006).
Each has a bootstrap node and one added node. ``LAB_AS_IT_IS=1`` uses labs that are already running.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from unittest import mock

from bench.rows import ComparisonRow, LimitRow, MeasurementRow, Row, time_alternately
from tests.lab.hosts import ENVIRONMENT, on
from tests.lab.imitation import METALK8S_133, METALK8S_134, Imitation

NODE = "infra-1"
ROUNDS = 9
MAX_ADDED_S = 1.0
DEPLOYMENT_TIMEOUT_S = 1800
# Salt's own start differs between its versions, and is not the extension's cost.
BASELINE = ("test.arg",)
PLAN = "plan"
# On Salt 3006, relative to the baseline.
MAX_PLAN_RATIO = 2.5
COMMANDS = {
    PLAN: ("metalk8s_expand.plan",),
    "expand with nothing to do": ("metalk8s_expand.expand", NODE),
}


def run_benchmarks() -> Iterator[Row]:
    """Create both labs, and time each command on them alternately."""
    with _create_lab(METALK8S_134), _create_lab(METALK8S_133):
        for imitation in (METALK8S_134, METALK8S_133):
            _bind_call(imitation, ("metalk8s_expand.expand", NODE))()
        for title, command in COMMANDS.items():
            yield from _compare(title, command)


def _select_lab(imitation: Imitation) -> AbstractContextManager[object]:
    return mock.patch.dict(
        ENVIRONMENT, imitation.settings, METALK8S_LAB_NAME=f"metalk8s-{imitation.name}"
    )


@contextmanager
def _create_lab(imitation: Imitation) -> Iterator[None]:
    is_new = not os.environ.get("LAB_AS_IT_IS")
    if is_new:
        with _select_lab(imitation):
            imitation.create()
            imitation.install_archive()
    yield
    if is_new and not os.environ.get("KEEP_LAB"):
        with _select_lab(imitation):
            imitation.destroy()


def _compare(title: str, command: tuple[str, ...]) -> Iterator[Row]:
    old, old_baseline, new, new_baseline = time_alternately(
        ROUNDS,
        _bind_call(METALK8S_133, command),
        _bind_call(METALK8S_133, BASELINE),
        _bind_call(METALK8S_134, command),
        _bind_call(METALK8S_134, BASELINE),
    )
    yield MeasurementRow(f"{title}, Salt 3002", old)
    yield MeasurementRow(f"{title}, Salt 3006", new)
    yield MeasurementRow("test.arg, Salt 3002", old_baseline)
    yield MeasurementRow("test.arg, Salt 3006", new_baseline)
    added = (old - old_baseline) - (new - new_baseline)
    yield LimitRow(f"{title}: added on Salt 3002, without Salt's start", added, MAX_ADDED_S)
    if title == PLAN:
        yield ComparisonRow(
            "plan, Salt 3006", new, "salt-run test.arg", new_baseline, MAX_PLAN_RATIO
        )


def _bind_call(imitation: Imitation, command: tuple[str, ...]) -> Callable[[], None]:
    """Return a function that runs ``salt-run`` with these arguments in the imitation's lab."""

    def call() -> None:
        with _select_lab(imitation):
            on("bootstrap", "salt-run", *command, timeout=DEPLOYMENT_TIMEOUT_S)

    return call

"""Tell the operator which of the workloads that a run has evicted have not come back."""

from __future__ import annotations

from collections.abc import Collection

from metalk8s_expand.cluster.workloads.recovery_rules import (
    UnrecoveredWorkloadData,
    describe_workload,
)
from metalk8s_expand.cluster.workloads.replicas import State
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.runs.context import RunContext

# How long the controllers and the scheduler get to react to the run's last change.
SETTLE_S = 3.0
POLL_INTERVAL_S = 1.0


def watch_workloads(run: RunContext, pods: Collection[PodObject]) -> None:
    """Record the state of these Pods' workloads. Call this before any of them is evicted."""
    if pods:
        with run.keep_alive():
            run.workloads.add(run.cluster.kube, pods, run.base_clock)


def announce_stuck_workloads(run: RunContext, node: str, pods: Collection[PodObject]) -> None:
    """Print a warning for each workload that is stuck, while its old node is still intact."""
    for entry in _find_unrecovered(run, pods):
        if _is_stuck(entry):
            run.progress(node, "warning", describe_workload(entry).message)


def find_unrecovered_workloads(run: RunContext) -> list[UnrecoveredWorkloadData]:
    """Return the workloads that lack Pods at the end of a run. A slow start is not waited for."""
    clock = run.base_clock
    deadline = clock.monotonic() + SETTLE_S
    while True:
        entries = _find_unrecovered(run)
        is_late = clock.monotonic() + POLL_INTERVAL_S > deadline
        if is_late or run.stop_requested() or not any(map(_is_stuck, entries)):
            return entries
        clock.sleep(POLL_INTERVAL_S)


def _find_unrecovered(
    run: RunContext, pods: Collection[PodObject] | None = None
) -> list[UnrecoveredWorkloadData]:
    if not run.workloads:
        return []
    with run.keep_alive():
        return run.workloads.find_unrecovered(run.cluster.kube, run.base_clock, pods)


def _is_stuck(entry: UnrecoveredWorkloadData) -> bool:
    return entry["state"] != State.STARTING

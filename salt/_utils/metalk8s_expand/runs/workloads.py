"""Tell the operator which of the workloads that a run has evicted have not come back."""

from __future__ import annotations

from collections.abc import Collection

from metalk8s_expand.cluster.workloads.recovery_rules import (
    UnrecoveredWorkloadData,
    describe_workload,
)
from metalk8s_expand.cluster.workloads.replicas import State
from metalk8s_expand.platform.kubernetes.types import PodObject
from metalk8s_expand.platform.salt import cache
from metalk8s_expand.runs.context import RunContext
from metalk8s_expand.runs.reports.schema import load_report

# How long the controllers and the scheduler get to react to the run's last change.
SETTLE_S = 3.0
# How far back to look for the last attempt.
MAX_REPORTS = 10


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


def resume_workloads(run: RunContext, names: Collection[str]) -> None:
    """Watch the workloads that the last attempt to remove these nodes has left unrecovered."""
    pending = set(names)
    for path in reversed(cache.list_reports(run.cluster.opts)[-MAX_REPORTS:] if pending else []):
        report = load_report(cache.load_report(path) or {})
        tried = pending.intersection(node["name"] for node in report["nodes"])
        pending -= tried
        if entries := [
            each for each in report["unrecovered_workloads"] if tried & {*each["nodes"]}
        ]:
            with run.keep_alive():
                run.workloads.resume(run.cluster.kube, entries, run.base_clock)


def find_unrecovered_workloads(run: RunContext) -> list[UnrecoveredWorkloadData]:
    """Return the workloads that lack Pods at the end of a run. A slow start is not waited for."""
    entries = _find_unrecovered(run)
    if any(map(_is_stuck, entries)) and not run.stop_requested():
        run.base_clock.sleep(SETTLE_S)
        entries = _find_unrecovered(run)
    return entries


def _find_unrecovered(
    run: RunContext, pods: Collection[PodObject] | None = None
) -> list[UnrecoveredWorkloadData]:
    if not run.workloads:
        return []
    with run.keep_alive():
        return run.workloads.find_unrecovered(run.cluster.kube, run.base_clock, pods)


def _is_stuck(entry: UnrecoveredWorkloadData) -> bool:
    return entry["state"] != State.STARTING

"""Find the critical path of a run, and export its timeline in Chrome's Trace Event Format."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Any

from metalk8s_expand.runs.reports.loader import LoadedReport, Span

# The scheduler polls nodes, so there is a short gap even between consecutive steps. A longer gap
# than this means that the node was waiting for another one.
MAX_SCHEDULING_DELAY_S = 1.0
# Reports round durations, so a step may seem to start just before the previous one ends.
ROUNDING_ERROR_S = 0.001
# One of the color names that the trace format reserves.
FAILURE_COLOR = "terrible"
MICROSECONDS_PER_SECOND = 1_000_000


def find_critical_path(report: LoadedReport) -> list[Span]:
    """Return the chain of steps that determined the duration of the run, in chronological order.

    The chain is traced backwards from the step that ended last. A step's predecessor is the node's
    own previous step or, if the node had to wait, the step of any node that ended most recently.
    Cluster-wide phases count as the steps of one more node.
    """
    steps = sorted([*report.steps, *report.phases], key=lambda span: span.end)
    steps_by_node: dict[str, list[Span]] = {}
    for step in steps:
        steps_by_node.setdefault(step.node, []).append(step)

    path = []
    current = steps[-1] if steps else None
    while current:
        path.append(current)
        own = _find_last_before(current, steps_by_node[current.node])
        latest = _find_last_before(current, steps)
        had_to_wait = own is None or (
            current.start - own.end > MAX_SCHEDULING_DELAY_S
            and latest is not None
            and latest.end > own.end + ROUNDING_ERROR_S
        )
        current = latest if had_to_wait else own
    return path[::-1]


def _find_last_before(step: Span, candidates: Sequence[Span]) -> Span | None:
    """Return the last candidate to end before ``step`` started. They are sorted by end time."""
    index = bisect.bisect_right(candidates, step.start + ROUNDING_ERROR_S, key=lambda s: s.end)
    return next((each for each in reversed(candidates[:index]) if each.start < step.start), None)


def build_trace(report: LoadedReport) -> dict[str, Any]:
    """Return a trace for Perfetto, with a thread for the run and its phases, and one per node."""
    events: list[dict[str, object]] = []
    threads = {"": 0}

    def add_metadata(kind: str, thread: int, **args: object) -> None:
        events.append({"name": kind, "ph": "M", "pid": 1, "tid": thread, "args": args})

    def add_span(span: Span, category: str, **args: object) -> None:
        event = {
            "name": span.name,
            "cat": category,
            "ph": "X",
            "ts": round(span.start * MICROSECONDS_PER_SECOND),
            "dur": round(span.elapsed * MICROSECONDS_PER_SECOND),
            "pid": 1,
            "tid": threads[span.node],
            "args": args,
        }
        if span.node:
            args.update(node=span.node, ok=span.ok, detail=span.detail)
        events.append(event if span.ok else {**event, "cname": FAILURE_COLOR})

    add_metadata("process_name", 0, name=f"run {report.id}")
    add_metadata("thread_name", 0, name="run")
    whole_run = Span("", report.command or "run", 0.0, report.elapsed)
    add_span(whole_run, "run", ok=report.ok, retcode=report.retcode)
    for node in report.nodes:
        thread = threads.setdefault(node.name, len(threads))
        add_metadata("thread_name", thread, name=node.name)
        add_metadata("thread_sort_index", thread, sort_index=thread)

    critical = set(find_critical_path(report))
    for span in (*report.phases, *report.steps):
        for state in span.states:
            add_span(state, f"{span.name} state", critical=False)
        add_span(span, "step" if span.node else "phase", critical=span in critical)
    return {
        "traceEvents": events,
        "displayTimeUnit": "ms",
        "otherData": {"id": report.id, "started": report.started},
    }

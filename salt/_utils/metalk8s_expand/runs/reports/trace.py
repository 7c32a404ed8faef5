"""Export the timeline of a run in Chrome's Trace Event Format."""

from __future__ import annotations

from typing import Any

from metalk8s_expand.runs.reports.loader import LoadedReport, Span

# One of the color names that the format reserves.
FAILURE_COLOR = "terrible"
MICROSECONDS_PER_SECOND = 1_000_000


def build_trace(report: LoadedReport) -> dict[str, Any]:
    """Return a trace with one thread for the run and its phases, and one for each node."""
    run = Span(report.command or "run", 0.0, report.elapsed)
    events = [
        _build_metadata("process_name", 0, name=f"run {report.id}"),
        _build_metadata("thread_name", 0, name="run"),
        _build_event(run, "run", 0, ok=report.ok, retcode=report.retcode),
        *(_build_event(phase, "phase", 0) for phase in report.phases),
    ]
    for thread, node in enumerate(report.nodes, start=1):
        events.append(_build_metadata("thread_name", thread, name=node.name))
        events.append(_build_metadata("thread_sort_index", thread, sort_index=thread))
        for step in node.steps:
            for span in (*step.states, step):
                category = "step" if span is step else f"{step.name} state"
                args = {"node": node.name, "ok": span.ok, "detail": span.detail}
                events.append(_build_event(span, category, thread, **args))
    return {
        "traceEvents": events,
        "displayTimeUnit": "ms",
        "otherData": {"id": report.id, "started": report.started},
    }


def _build_metadata(kind: str, thread: int, **args: object) -> dict[str, object]:
    return {"name": kind, "ph": "M", "pid": 1, "tid": thread, "args": args}


def _build_event(span: Span, category: str, thread: int, **args: object) -> dict[str, object]:
    return {
        "name": span.name,
        "cat": category,
        "ph": "X",
        "ts": round(span.start * MICROSECONDS_PER_SECOND),
        "dur": round(span.elapsed * MICROSECONDS_PER_SECOND),
        "pid": 1,
        "tid": thread,
        "args": args,
        **({} if span.ok else {"cname": FAILURE_COLOR}),
    }

"""Compute the timeline of a run from its report: when each step ran, and the critical path.

``build_trace`` exports it in Chrome's Trace Event Format, which Perfetto can display.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from metalk8s_expand.runs.reports.node_outcomes import STATE_SEPARATOR
from metalk8s_expand.runs.reports.phases import PHASE_LABELS
from metalk8s_expand.runs.reports.schema import LoadedReport, NodeData, ReportData, load_report

# The scheduler polls nodes, so there is a short gap even between consecutive steps. A longer gap
# than this means that the node was waiting for another one.
MAX_SCHEDULING_DELAY_S = 1.0
# Reports round durations, so a step may seem to start just before the previous one ends.
ROUNDING_ERROR_S = 0.001

TRACE_PID = 1
# The trace thread for the run as a whole. Nodes get the following numbers.
RUN_THREAD = 0
# One of the color names that the trace format reserves.
FAILURE_COLOR = "terrible"
MICROSECONDS_PER_SECOND = 1_000_000


@dataclass(frozen=True)
class Span:
    """The time taken by a step of a node, by one of its Salt states, or by a cluster-wide phase."""

    # Empty for a phase.
    node: str
    name: str
    # In seconds since the start of the run.
    start: float
    # In seconds.
    elapsed: float
    ok: bool
    detail: str = ""
    # For a state, the name of the step that it belongs to. Empty for a step.
    parent_step: str = ""

    @property
    def end(self) -> float:
        return self.start + self.elapsed


def build_spans(report: ReportData) -> list[Span]:
    """Return the start and duration of each step and Salt state in a report, in the same order."""
    run_start = report["started"]
    if run_start is None:
        run_start = _find_first_step_start(report["nodes"])
    spans = []
    for node in report["nodes"]:
        spans += _build_node_spans(node, run_start)
    return spans


def build_phase_spans(report: LoadedReport) -> list[Span]:
    """Return the start and duration of each cluster-wide phase, named as it is displayed."""
    spans = []
    for phase in report["phases"]:
        label = PHASE_LABELS.get(phase["name"], phase["name"])
        start = max(0.0, phase["started"] - (report["started"] or 0.0))
        spans.append(Span("", label, start, phase["elapsed"], ok=True))
    return spans


def select_step_spans(spans: Iterable[Span]) -> list[Span]:
    """Return the spans of whole steps, omitting those of the Salt states within a step."""
    return [span for span in spans if not span.parent_step]


def find_critical_path(spans: Iterable[Span]) -> list[Span]:
    """Return the chain of steps that determined the duration of the run, in chronological order.

    The chain is traced backwards from the step that ended last. A step's predecessor is the node's
    own previous step or, if the node had to wait, the step of any node that ended most recently.
    Cluster-wide phases count as the steps of one more node.
    """
    steps = sorted(select_step_spans(spans), key=lambda span: span.end)
    steps_by_node: dict[str, list[Span]] = {}
    for step in steps:
        steps_by_node.setdefault(step.node, []).append(step)

    path = []
    current = steps[-1] if steps else None
    while current is not None:
        path.append(current)
        current = _find_predecessor(current, steps_by_node[current.node], steps)
    path.reverse()
    return path


def _find_predecessor(
    step: Span, node_steps: Sequence[Span], all_steps: Sequence[Span]
) -> Span | None:
    """Return the step that ``step`` was waiting for. Both lists are sorted by end time."""
    on_same_node = _find_last_before(step, node_steps)
    on_any_node = _find_last_before(step, all_steps)
    if on_same_node is None:
        return on_any_node
    had_to_wait = step.start - on_same_node.end > MAX_SCHEDULING_DELAY_S
    if had_to_wait and on_any_node and on_any_node.end > on_same_node.end + ROUNDING_ERROR_S:
        return on_any_node
    return on_same_node


def _find_last_before(step: Span, candidates: Sequence[Span]) -> Span | None:
    """Return the last candidate to end before ``step`` started. They are sorted by end time."""
    latest_end = step.start + ROUNDING_ERROR_S
    index = bisect.bisect_right(candidates, latest_end, key=lambda span: span.end)
    for candidate in reversed(candidates[:index]):
        if candidate.start < step.start:
            return candidate
    return None


def _find_first_step_start(nodes: Iterable[NodeData]) -> float:
    return min((step["started"] for node in nodes for step in node["steps"]), default=0.0)


def _build_node_spans(node: NodeData, run_start: float) -> list[Span]:
    step_names = {step["name"] for step in node["steps"]}
    spans: list[Span] = []
    # The report lists the states of a step before the step itself.
    pending_states: list[Span] = []
    for step in node["steps"]:
        span = Span(
            node=node["name"],
            name=step["name"],
            start=max(0.0, step["started"] - run_start),
            elapsed=max(0.0, step["elapsed"]),
            ok=step["ok"],
            detail=step["detail"],
        )
        parent_step, separator, state_name = span.name.partition(STATE_SEPARATOR)
        if separator and parent_step in step_names:
            pending_states.append(replace(span, name=state_name, parent_step=parent_step))
            continue
        states = [state for state in pending_states if state.parent_step == span.name]
        pending_states = [state for state in pending_states if state.parent_step != span.name]
        spans += _align_states(states, span)
        spans.append(span)
    return spans + pending_states


def _align_states(states: Sequence[Span], step: Span) -> list[Span]:
    """Assign start times to the Salt states of a step, back to back and ending with the step.

    A report has the duration of each state, but not its start. If the states add up to more than
    the step, they are scaled down to fit.
    """
    total = sum(state.elapsed for state in states)
    scale = min(1.0, step.elapsed / total) if total else 1.0
    start = step.end - total * scale
    aligned = []
    for state in states:
        aligned.append(replace(state, start=start, elapsed=state.elapsed * scale))
        start = aligned[-1].end
    return aligned


def build_trace(data: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a run's report to Chrome's Trace Event Format, which Perfetto can display.

    The trace has one thread per node, and one event per step or Salt state. The cluster-wide phases
    are in the thread of the run.
    """
    report = load_report(data)
    events = [
        _build_metadata_event("process_name", RUN_THREAD, {"name": f"run {report['id']}"}),
        _build_metadata_event("thread_name", RUN_THREAD, {"name": "run"}),
    ]
    whole_run = Span("", report["command"] or "run", 0.0, report["elapsed"], report["ok"])
    outcome = {"ok": report["ok"], "retcode": report["retcode"]}
    events.append(_build_complete_event(whole_run, "run", RUN_THREAD, outcome))

    threads: dict[str, int] = {}
    for node in report["nodes"]:
        thread = threads.setdefault(node["name"], len(threads) + 1)
        events.append(_build_metadata_event("thread_name", thread, {"name": node["name"]}))
        events.append(_build_metadata_event("thread_sort_index", thread, {"sort_index": thread}))

    spans = build_spans(report)
    phases = build_phase_spans(report)
    critical_spans = set(find_critical_path([*spans, *phases]))
    for phase in phases:
        is_critical = phase in critical_spans
        events.append(_build_complete_event(phase, "phase", RUN_THREAD, {"critical": is_critical}))
    for span in spans:
        category = f"{span.parent_step} state" if span.parent_step else "step"
        args = {
            "node": span.node,
            "ok": span.ok,
            "detail": span.detail,
            "critical": span in critical_spans,
        }
        event = _build_complete_event(span, category, threads[span.node], args)
        if not span.ok:
            event["cname"] = FAILURE_COLOR
        events.append(event)
    return {
        "traceEvents": events,
        "displayTimeUnit": "ms",
        "otherData": {"id": report["id"], "started": report["started"]},
    }


def _build_metadata_event(name: str, thread: int, args: Mapping[str, object]) -> dict[str, object]:
    return {"name": name, "ph": "M", "pid": TRACE_PID, "tid": thread, "args": args}


def _build_complete_event(
    span: Span, category: str, thread: int, args: Mapping[str, object]
) -> dict[str, object]:
    """Build what the trace format calls a complete event: one with a start and a duration."""
    return {
        "name": span.name,
        "cat": category,
        "ph": "X",
        "ts": round(span.start * MICROSECONDS_PER_SECOND),
        "dur": round(span.elapsed * MICROSECONDS_PER_SECOND),
        "pid": TRACE_PID,
        "tid": thread,
        "args": args,
    }

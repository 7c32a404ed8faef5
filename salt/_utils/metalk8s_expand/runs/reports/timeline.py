"""Compute the timeline of a run from its report: when each step ran, and the critical path.

``trace`` has it in Chrome's trace event format, which Perfetto shows.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

Object = Mapping[str, Any]


# The scheduler looks at each node at this interval or later, so a step that another one releases
# starts some time after its end. In seconds.
HANDOVER_S = 1.0
# Reports round durations, so a step may seem to start just before the end of the previous one.
ROUNDING_S = 0.001
# A state of an orchestration has the name of its step before its own.
SEPARATOR = ": "
PROCESS = 1
MICROSECONDS = 1_000_000


@dataclass(frozen=True)
class Span:
    """One step of a node, or one state of the step's orchestration.

    ``start`` is in seconds since the start of the run, ``elapsed`` in seconds. ``step`` is the step
    that a state belongs to, and empty for a step.
    """

    node: str
    name: str
    start: float
    elapsed: float
    ok: bool
    detail: str = ""
    step: str = ""

    @property
    def end(self) -> float:
        return self.start + self.elapsed


def build_spans(report: Object) -> list[Span]:
    """Return the steps and states of all nodes, in the order of the report.

    A report has the duration of a state, not its start. States run one after another and the last
    one ends with its step, so their starts are computed from there.
    """
    nodes = report.get("nodes") or ()
    origin = report.get("started")
    if not isinstance(origin, (int, float)):
        origin = min((step["started"] for node in nodes for step in node["steps"]), default=0.0)
    return [
        span
        for node in nodes
        for span in _node_spans(str(node["name"]), node.get("steps") or (), origin)
    ]


def select_step_spans(all_spans: Iterable[Span]) -> list[Span]:
    """Return the spans of steps, without those of states."""
    return [span for span in all_spans if not span.step]


def find_critical_path(all_spans: Iterable[Span]) -> list[Span]:
    """Return the chain of steps that the end of the run waited for, the first step first.

    The chain is found from the step that ends last. The step before another is the previous one of
    the same node, unless the node waited: then it is the step of any node that ended last before.
    """
    steps = sorted(select_step_spans(all_spans), key=attrgetter("end"))
    by_node: dict[str, list[Span]] = {}
    for span in steps:
        by_node.setdefault(span.node, []).append(span)
    path = steps[-1:]
    while path:
        current = path[-1]
        before = _last_before(current, by_node[current.node])
        other = _last_before(current, steps)
        waited = before is None or current.start - before.end > HANDOVER_S
        if waited and other is not None and (before is None or other.end > before.end + ROUNDING_S):
            before = other
        if before is None:
            break
        path.append(before)
    return path[::-1]


def _last_before(current: Span, steps: Sequence[Span]) -> Span | None:
    """Return the last of these steps, in the order of their ends, that ended before this began."""
    index = bisect.bisect_right(steps, current.start + ROUNDING_S, key=attrgetter("end"))
    return next((span for span in reversed(steps[:index]) if span.start < current.start), None)


def _node_spans(node: str, steps: Sequence[Object], origin: float) -> list[Span]:
    names = [str(step["name"]) for step in steps]
    placed: list[Span] = []
    states: list[Span] = []
    for step, name in zip(steps, names, strict=True):
        start = max(0.0, float(step["started"]) - origin)
        parent, separator, title = name.partition(SEPARATOR)
        is_state = bool(separator) and parent in names
        span = Span(
            node,
            title if is_state else name,
            start,
            max(0.0, float(step["elapsed"])),
            bool(step["ok"]),
            str(step.get("detail") or ""),
            parent if is_state else "",
        )
        if is_state:
            states.append(span)
            continue
        # The report lists the states of a step before the step itself.
        placed += _in_sequence([item for item in states if item.step == name], span)
        states = [item for item in states if item.step != name]
        placed.append(span)
    return placed + states


def _in_sequence(states: Sequence[Span], step: Span) -> list[Span]:
    """Return the states one after another, the last one ending with the step."""
    total = sum(state.elapsed for state in states)
    scale = min(1.0, step.elapsed / total) if total else 1.0
    start = step.end - total * scale
    placed = []
    for state in states:
        placed.append(replace(state, start=start, elapsed=state.elapsed * scale))
        start = placed[-1].end
    return placed


def build_trace(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return the run as a JSON-ready trace: one thread per node, one complete event per step.

    Thread 0 is the whole run. Times are in microseconds since the start of the run.
    """
    outcome = {"ok": report.get("ok"), "retcode": report.get("retcode")}
    command, elapsed = str(report.get("command") or "run"), float(report.get("elapsed") or 0.0)
    events = [
        _metadata("process_name", 0, name=f"run {report.get('id')}"),
        _metadata("thread_name", 0, name="run"),
        _complete(command, "run", 0, elapsed, 0, outcome),
    ]
    spans = build_spans(report)
    critical = set(find_critical_path(spans))
    threads: dict[str, int] = {}
    for node in report.get("nodes") or ():
        thread = threads.setdefault(str(node["name"]), len(threads) + 1)
        events.append(_metadata("thread_name", thread, name=str(node["name"])))
        events.append(_metadata("thread_sort_index", thread, sort_index=thread))
    for span in spans:
        category = f"{span.step} state" if span.step else "step"
        args = {
            "node": span.node,
            "ok": span.ok,
            "detail": span.detail,
            "critical": span in critical,
        }
        event = _complete(span.name, category, span.start, span.elapsed, threads[span.node], args)
        # A reserved color name of the format.
        events.append(event if span.ok else {**event, "cname": "terrible"})
    details = {"id": report.get("id"), "started": report.get("started")}
    return {"traceEvents": events, "displayTimeUnit": "ms", "otherData": details}


def _metadata(what: str, thread: int, **args: Any) -> dict[str, Any]:
    return {"name": what, "ph": "M", "pid": PROCESS, "tid": thread, "args": args}


def _complete(
    name: str, category: str, start: float, elapsed: float, thread: int, args: Object
) -> dict[str, Any]:
    return {
        "name": name, "cat": category, "ph": "X", "ts": round(start * MICROSECONDS),
        "dur": round(elapsed * MICROSECONDS), "pid": PROCESS, "tid": thread, "args": args,
    }  # fmt: skip

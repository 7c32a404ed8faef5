"""The places of Salt states in the timeline, and the trace."""

from __future__ import annotations

import itertools
import json

import pytest

from metalk8s_expand.runs.reports.loader import load_report
from metalk8s_expand.runs.reports.trace import build_trace
from tests.fakes import run_reports
from tests.fakes.run_reports import reported, step


def test_states_follow_one_another_and_end_with_their_step() -> None:
    steps = load_report(run_reports.expansion()).nodes[-1].steps
    deploy = next(step for step in steps if step.name == "deploy")
    states = deploy.states
    assert [state.name for state in states] == ["Let worker-1 join the cluster", "Verify worker-1"]
    assert states[-1].end == pytest.approx(deploy.end)
    assert states[0].start == pytest.approx(deploy.start + 0.4)
    for earlier, later in itertools.pairwise(states):
        assert earlier.end == pytest.approx(later.start)


def test_states_longer_than_their_step_are_scaled() -> None:
    steps = [step("deploy: a", 0.0, 30.0), step("deploy: b", 0.0, 10.0), step("deploy", 0.0, 20.0)]
    [node] = load_report({**run_reports.expansion(), "nodes": [reported("w", steps)]}).nodes
    [whole] = node.steps
    first, second = whole.states
    assert (first.start, first.elapsed, second.start, second.end) == pytest.approx((0, 15, 15, 20))
    assert whole.elapsed == 20


def test_trace_is_a_document_of_complete_events() -> None:
    report = run_reports.failed()
    trace = json.loads(json.dumps(build_trace(load_report(report))))
    assert trace["otherData"] == {"id": "20261129101500", "started": run_reports.STARTED}
    threads = {
        event["tid"]: event["args"]["name"]
        for event in trace["traceEvents"]
        if event["name"] == "thread_name"
    }
    assert list(threads.values()) == ["run", "cp-1", "cp-2", "infra-1", "worker-1", "cp-3"]
    events = [event for event in trace["traceEvents"] if event["ph"] == "X"]
    assert len(events) == 1 + sum(len(node["steps"]) for node in report["nodes"])
    assert all(
        isinstance(event[key], int) and event[key] >= 0 for event in events for key in ("ts", "dur")
    )
    failed = [event for event in events if event.get("cname") == "terrible"]
    assert [(threads[event["tid"]], event["cat"]) for event in failed] == [
        ("cp-2", "deploy state"),
        ("cp-2", "step"),
    ]

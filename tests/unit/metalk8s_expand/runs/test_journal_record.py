"""The journal record: what it keeps from an interrupted run, and what it drops."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.runs.journal import record as journal_record
from metalk8s_expand.runs.journal.record import JournalRecord, StepInProgress
from metalk8s_expand.runs.output.log_lines import LogLine, NodeUpdate

LINE = LogLine("[   0.9 s] w-1 deploy: job 42", NodeUpdate("w-1", "job 42"))
EMPTY = JournalRecord("20260101000000", "expand w-1", "boot", 7, 100.0)


def test_journal_survives_serialization() -> None:
    full = (
        EMPTY.step_started("w-1", "deploy", 101.0)
        .job_started("w-1", "42")
        .node_created("w-1")
        .step_started("w-2", "verify", 102.0)
        .node_finished("w-2", "broken")
    )
    full = full.log_line(LINE).close(110.0, "failed")
    assert journal_record.parse(journal_record.serialize(full)) == full


@given(st.text() | st.dictionaries(st.text(), st.integers()).map(str))
def test_arbitrary_text_is_rejected(text: str) -> None:
    assert journal_record.parse(text) is None


ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)
FULL = (
    EMPTY.step_started("w-1", "deploy", 101.0)
    .job_started("w-1", "42")
    .node_created("w-1")
    .node_finished("w-2", "broken")
    .log_line(LINE)
)


def test_oversized_number_is_rejected() -> None:
    """As a float the number passes sanitizing, but as an int it would not be read back."""
    assert (
        journal_record.parse(
            json.dumps({**json.loads(journal_record.serialize(FULL)), "epoch": 2.0**63})
        )
        is None
    )


@given(st.data())
def test_record_with_arbitrary_value_is_rejected_or_usable(data: st.DataObject) -> None:
    """``status`` reads what any administrator may have edited."""
    fields = json.loads(journal_record.serialize(FULL))
    target = data.draw(st.sampled_from([fields, fields["nodes"], fields["nodes"]["w-1"]]))
    target[data.draw(st.sampled_from(sorted(target)) | st.text())] = data.draw(ANY_JSON)
    record = journal_record.parse(json.dumps(fields))
    if record is None:
        return
    assert journal_record.parse(journal_record.serialize(record)) == record
    assert set(record.current_steps) <= set(record.nodes)
    assert all(isinstance(job, str) for job in record.jobs)
    assert record.step_started("w-3", "deploy", 9.0).reset(["w-3"]).get_lines_after(
        0
    ) == record.get_lines_after(0)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{}",
        "null",
        "[]",
        '{"nodes": 3}',
        '{"nodes": {"a": {"job": "1"}}, "created": [], "lines": []}',
    ],
)
def test_incomplete_record_is_rejected(text: str) -> None:
    assert journal_record.parse(text) is None


def test_next_run_keeps_steps_and_nodes_of_previous_run() -> None:
    before = (
        EMPTY.node_created("w-1")
        .step_started("w-1", "deploy", 101.0)
        .job_started("w-1", "42")
        .step_started("w-2", "verify", 102.0)
        .node_finished("w-2")
    )
    new = JournalRecord("20260101000100", "expand", "cp-1", 8, 160.0)
    record = journal_record.build_next_record(before, new)
    assert (record.created, record.jobs, set(record.nodes)) == (("w-1",), {"42"}, {"w-1"})
    assert (record.run, record.epoch, record.finished, record.lines) == ("20260101000100", 8, 0, ())
    assert record.reset().nodes == {}
    assert record.reset().created == ("w-1",), "its Node may still be a phantom"


def test_unfinished_deployment_outlives_the_runs_after_it() -> None:
    """A failure, a killed runner and later runs of other nodes keep the entry."""
    run = EMPTY
    for number, name in enumerate(("w-1", "w-2", "w-3")):
        run = run.step_started(name, "prepare", 1.0).job_started(name, f"p{number}")
        run = run.step_started(name, "deploy", 2.0).job_started(name, f"d{number}")
    run = run.node_finished("w-1", "the drain failed").clear_unfinished("w-2").close(9.0, "x")
    new = JournalRecord("20260101000100", "expand", "cp-1", 8, 160.0)
    stored = journal_record.serialize(journal_record.build_next_record(run, new).reset())
    record = journal_record.parse(stored)
    assert record is not None
    assert record.unfinished == {"w-1": "d0", "w-3": "d2"}


def test_record_of_older_release_names_its_failures_and_its_deployments() -> None:
    run = EMPTY.step_started("w-1", "deploy", 1.0).job_started("w-1", "42")
    run = run.node_finished("w-2", "the drain failed").step_started("w-3", "verify", 2.0)
    stored = json.loads(journal_record.serialize(run))
    del stored["unfinished"]
    record = journal_record.parse(json.dumps(stored))
    assert record is not None
    assert record.unfinished == {"w-1": "42", "w-2": ""}


def test_lines_are_stored_as_text_for_older_releases() -> None:
    stored = json.loads(journal_record.serialize(FULL))

    assert stored["lines"] == [LINE.text]
    assert stored["told"] == 1


def test_node_updates_are_recovered_from_lines_of_older_release() -> None:
    stored = json.loads(journal_record.serialize(EMPTY))
    del stored["line_updates"]
    stored["lines"] = [
        "[   0.1 s] w-1              deploy: started",
        "[   0.9 s] w-1              deploy: job 42",
        "[   1.0 s] cluster          resume: waiting",
        "the run has ended",
    ]

    record = journal_record.parse(json.dumps(stored))

    assert record is not None
    assert [line.text for line in record.lines] == stored["lines"]
    assert [line.update for line in record.lines] == [
        NodeUpdate("w-1"),
        NodeUpdate("w-1", "job 42"),
        None,
        None,
    ]


def test_first_run_starts_with_empty_journal() -> None:
    new = JournalRecord("1", "expand", "boot", 1, 1.0)
    assert journal_record.build_next_record(None, new).nodes == {}


def test_finished_node_is_counted_and_failed_node_is_named() -> None:
    record = (
        EMPTY.step_started("w-1", "deploy", 1.0)
        .node_finished("w-1")
        .step_started("w-2", "deploy", 2.0)
        .node_finished("w-2", "it broke")
    )
    assert (record.finished, dict(record.failed), dict(record.nodes)) == (
        1,
        {"w-2": "it broke"},
        {},
    )


def test_next_step_drops_job_of_previous_step() -> None:
    record = (
        EMPTY.step_started("w-1", "deploy", 1.0)
        .job_started("w-1", "42")
        .step_started("w-1", "verify", 2.0)
    )
    assert record.nodes == {"w-1": StepInProgress("verify", 2.0)}


def test_newest_lines_are_kept_and_all_lines_are_counted() -> None:
    record = EMPTY
    for number in range(journal_record.MAX_LINES + 50):
        record = record.log_line(LogLine(str(number)))
    assert (len(record.lines), record.line_count) == (
        journal_record.MAX_LINES,
        journal_record.MAX_LINES + 50,
    )
    assert record.get_lines_after(record.line_count - 2) == (LogLine("248"), LogLine("249"))
    assert record.get_lines_after(record.line_count) == ()
    assert len(record.get_lines_after(0)) == journal_record.MAX_LINES


def test_record_of_any_run_fits_in_config_map() -> None:
    """A full ConfigMap would block every node, because no step starts without being recorded."""
    record = EMPTY
    for number in range(300):
        text = "\x1b" * 4_000_000 if number == 299 else "\u00e9" * 1000
        record = record.log_line(LogLine(text, NodeUpdate("w-1", text)))
    for number in range(3_000):
        record = record.node_finished(f"worker-{number}", "\u00e9" * 1000)
    stored = journal_record.serialize(record)
    assert len(stored) < 1_000_000
    record = journal_record.parse(stored)
    assert record is not None
    assert len(record.failed) == 3_000

"""The journal record: what it keeps from an interrupted run, and what it drops."""

from __future__ import annotations

import json
from dataclasses import asdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.runs import journal_record
from metalk8s_expand.runs.journal_record import JournalRecord, StepInProgress

EMPTY = JournalRecord("20260101000000", "expand w-1", "boot", 7, 100.0)


def test_journal_survives_serialization() -> None:
    full = (
        EMPTY.step_started("w-1", "deploy", 101.0)
        .job_started("w-1", "42")
        .node_created("w-1")
        .step_started("w-2", "verify", 102.0)
        .node_finished("w-2", "broken")
    )
    full = full.log_line("a line").closed(110.0, "failed")
    assert journal_record.parse(journal_record.serialize(full)) == full


@given(st.text() | st.dictionaries(st.text(), st.integers()).map(str))
def test_foreign_text_is_no_journal(text: str) -> None:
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
    .log_line("a line")
)


def test_number_that_no_record_can_keep_is_refused() -> None:
    """A float reaches the largest number that JSON of others may have, and an int passes it."""
    assert journal_record.parse(json.dumps({**asdict(FULL), "epoch": 2.0**63})) is None


@given(st.data())
def test_record_with_any_odd_value_is_refused_or_works(data: st.DataObject) -> None:
    """``status`` reads what any administrator may have edited."""
    fields = asdict(FULL)
    place = data.draw(st.sampled_from([fields, fields["nodes"], fields["nodes"]["w-1"]]))
    place[data.draw(st.sampled_from(sorted(place)) | st.text())] = data.draw(ANY_JSON)
    found = journal_record.parse(json.dumps(fields))
    if found is None:
        return
    assert journal_record.parse(journal_record.serialize(found)) == found
    assert set(found.doing_now) <= set(found.nodes)
    assert all(isinstance(job, str) for job in found.jobs)
    assert found.step_started("w-3", "deploy", 9.0).reset(["w-3"]).since(0) == found.since(0)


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
def test_incomplete_record_is_no_journal(text: str) -> None:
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
    found = journal_record.build_next_record(before, new)
    assert (found.created, found.jobs, set(found.nodes)) == (("w-1",), {"42"}, {"w-1"})
    assert (found.run, found.epoch, found.finished, found.lines) == ("20260101000100", 8, 0, ())
    assert found.reset().nodes == {}
    assert found.reset().created == ("w-1",), "its Node may still be a phantom"


def test_unfinished_deployment_outlives_the_runs_after_it() -> None:
    """A failure, a killed runner and later runs of other nodes keep the entry."""
    run = EMPTY
    for number, name in enumerate(("w-1", "w-2", "w-3")):
        run = run.step_started(name, "prepare", 1.0).job_started(name, f"p{number}")
        run = run.step_started(name, "deploy", 2.0).job_started(name, f"d{number}")
    run = run.node_finished("w-1", "the drain failed").deployment_settled("w-2").closed(9.0, "x")
    new = JournalRecord("20260101000100", "expand", "cp-1", 8, 160.0)
    stored = journal_record.serialize(journal_record.build_next_record(run, new).reset())
    found = journal_record.parse(stored)
    assert found is not None
    assert found.unfinished == {"w-1": "d0", "w-3": "d2"}


def test_record_of_older_release_names_its_failures_and_its_deployments() -> None:
    run = EMPTY.step_started("w-1", "deploy", 1.0).job_started("w-1", "42")
    run = run.node_finished("w-2", "the drain failed").step_started("w-3", "verify", 2.0)
    stored = json.loads(journal_record.serialize(run))
    del stored["unfinished"]
    found = journal_record.parse(json.dumps(stored))
    assert found is not None
    assert found.unfinished == {"w-1": "42", "w-2": ""}


def test_first_run_starts_with_empty_journal() -> None:
    new = JournalRecord("1", "expand", "boot", 1, 1.0)
    assert journal_record.build_next_record(None, new).nodes == {}


def test_finished_node_is_counted_and_failed_node_is_named() -> None:
    found = (
        EMPTY.step_started("w-1", "deploy", 1.0)
        .node_finished("w-1")
        .step_started("w-2", "deploy", 2.0)
        .node_finished("w-2", "it broke")
    )
    assert (found.finished, dict(found.failed), dict(found.nodes)) == (1, {"w-2": "it broke"}, {})


def test_next_step_drops_job_of_previous_step() -> None:
    found = (
        EMPTY.step_started("w-1", "deploy", 1.0)
        .job_started("w-1", "42")
        .step_started("w-1", "verify", 2.0)
    )
    assert found.nodes == {"w-1": StepInProgress("verify", 2.0)}


def test_newest_lines_are_kept_and_all_lines_are_counted() -> None:
    found = EMPTY
    for number in range(journal_record.KEPT_LINES + 50):
        found = found.log_line(str(number))
    assert (len(found.lines), found.told) == (
        journal_record.KEPT_LINES,
        journal_record.KEPT_LINES + 50,
    )
    assert found.since(found.told - 2) == (str(found.told - 2), str(found.told - 1))
    assert found.since(found.told) == ()
    assert len(found.since(0)) == journal_record.KEPT_LINES


def test_record_has_room_for_any_run() -> None:
    """A ConfigMap that is full would stop all other nodes, since no step begins without a record."""
    record = EMPTY
    for number in range(300):
        record = record.log_line("\x1b" * 4_000_000 if number == 299 else "\u00e9" * 1000)
    for number in range(3_000):
        record = record.node_finished(f"worker-{number}", "\u00e9" * 1000)
    stored = journal_record.serialize(record)
    assert len(stored) < 1_000_000
    found = journal_record.parse(stored)
    assert found is not None
    assert len(found.failed) == 3_000

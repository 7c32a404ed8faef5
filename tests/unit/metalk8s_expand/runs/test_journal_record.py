"""The journal record: what it keeps from an interrupted run, and what it drops."""

from __future__ import annotations

import json
import random
from dataclasses import replace

import mock
import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.runs.journal import record as journal_record
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.journal.record import JournalRecord, StepInProgress
from metalk8s_expand.runs.output.lines import LogLine, NodeUpdate
from tests.fakes.journal import writer
from tests.fakes.kube import FakeKube

LINE = LogLine("[   0.9 s] w-1 deploy: job 42", NodeUpdate("w-1", "job 42"))
EMPTY = JournalRecord("20260101000000", "expand w-1", "boot", 7, 100.0)


def start_journal():
    """Return a journal in which w-1 is being deployed by the job 42, and w-2 has failed."""
    journal = writer(FakeKube())
    journal.node_created("w-1")
    journal.step_started("w-1", "deploy")
    journal.job_started("w-1", "42")
    journal.step_started("w-2", "verify")
    journal.node_finished("w-2", "broken")
    journal.log_line(LINE)
    return journal


def test_journal_survives_serialization() -> None:
    journal = start_journal()
    journal.close("failed")
    assert (
        journal_record.parse(journal_record.Serializer().serialize(journal.record))
        == journal.record
    )


def test_every_fact_about_a_node_is_stored() -> None:
    node = journal_record.NodeRecord(
        step=StepInProgress("deploy", 1.0, "42"),
        failure="broken",
        is_created=True,
        is_joining=True,
        unfinished="",
        learner="https://192.0.2.1:2380",
        host_learner="https://192.0.2.2:2380",
        deferred=("coredns",),
        role_addition=journal_record.RoleAddition("uid", ("infra",)),
        redeployment=journal_record.Redeployment("request", 1.0, "group"),
        removal=journal_record.RemovalIntent("w-2"),
        unwiped="192.0.2.1",
        departure=journal_record.DepartedHost(("192.0.2.1",)),
        reboot=journal_record.RebootRecord(
            ("a",),
            1.0,
            "uid",
            "patch",
            ("power_off",),
            "first boot",
            "boot",
            journal_record.NodeBaseline({"p": "id"}, {"/srv": "/"}),
        ),
    )
    record = replace(EMPTY, nodes={"w-1": node})

    assert all(getattr(node, name) != each for name, each in vars(journal_record.NO_FACTS).items())
    assert journal_record.parse(journal_record.Serializer().serialize(record)) == record


def test_interrupted_write_loses_no_fact() -> None:
    record, serializer = start_journal().record, journal_record.Serializer()
    record.nodes["w-2"] = journal_record.NodeRecord(learner="https://192.0.2.1:2380")

    with (
        mock.patch.object(journal_record, "_dump", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        serializer.serialize(record)

    assert journal_record.parse(serializer.serialize(record)) == record


@given(st.text() | st.dictionaries(st.text(), st.integers()).map(str))
def test_arbitrary_text_is_rejected(text: str) -> None:
    assert journal_record.parse(text) is None


ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)
FULL = start_journal().record


def test_oversized_number_is_rejected() -> None:
    """As a float the number passes sanitizing, but as an int it would not be read back."""
    assert (
        journal_record.parse(
            json.dumps(
                {**json.loads(journal_record.Serializer().serialize(FULL)), "epoch": 2.0**63}
            )
        )
        is None
    )


@given(st.data())
def test_record_with_arbitrary_value_is_rejected_or_usable(data: st.DataObject) -> None:
    """``status`` reads what any administrator may have edited."""
    fields = json.loads(journal_record.Serializer().serialize(FULL))
    target = data.draw(st.sampled_from([fields, fields["nodes"], fields["nodes"]["w-1"]]))
    target[data.draw(st.sampled_from(sorted(target)) | st.text())] = data.draw(ANY_JSON)
    record = journal_record.parse(json.dumps(fields))
    if record is None:
        return
    assert journal_record.parse(journal_record.Serializer().serialize(record)) == record
    assert set(record.current_steps) <= set(record.steps)
    assert all(isinstance(job, str) for job in record.jobs)
    assert len(record.get_lines_after(0)) <= len(record.lines)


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
    new = JournalRecord("20260101000100", "expand", "cp-1", 8, 160.0)
    record = journal_record.build_next_record(FULL, new)
    assert (record.get("w-1").is_created, record.jobs, set(record.nodes)) == (True, {"42"}, {"w-1"})
    assert (record.run, record.epoch, record.finished, record.lines) == ("20260101000100", 8, 0, ())


def test_reset_keeps_the_created_nodes() -> None:
    journal = start_journal()
    journal.reset()
    assert (journal.record.steps, journal.record.get("w-1").is_created) == ({}, True)


def test_unfinished_deployment_outlives_the_runs_after_it() -> None:
    """A failure, a killed runner and later runs of other nodes keep the entry."""
    kube = FakeKube()
    journal = writer(kube)
    for number, name in enumerate(("w-1", "w-2", "w-3")):
        for step in ("prepare", "deploy"):
            journal.step_started(name, step)
            journal.job_started(name, f"{step[0]}{number}")
    journal.node_finished("w-1", "the drain failed")
    journal.update("w-2", unfinished=None)
    journal.close("failed")
    writer(kube, epoch=8).reset()

    record = writer(kube, epoch=9).record
    assert record.collect(lambda node: node.unfinished) == {"w-1": "d0", "w-3": "d2"}


def test_record_of_older_release_names_its_failures_and_its_deployments() -> None:
    journal = start_journal()
    journal.step_started("w-3", "verify")
    stored = json.loads(journal_record.Serializer().serialize(journal.record))
    del stored["unfinished"]
    record = journal_record.parse(json.dumps(stored))
    assert record is not None
    assert record.collect(lambda node: node.unfinished) == {"w-1": "42", "w-2": ""}


def test_lines_are_stored_as_text_for_older_releases() -> None:
    stored = json.loads(journal_record.Serializer().serialize(FULL))

    assert stored["lines"] == [LINE.text]
    assert stored["told"] == 1


def test_lines_of_older_release_load_as_plain_text() -> None:
    stored = json.loads(journal_record.Serializer().serialize(EMPTY))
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
    assert not any(line.update for line in record.lines)


def test_first_run_starts_with_empty_journal() -> None:
    new = JournalRecord("1", "expand", "boot", 1, 1.0)
    assert journal_record.build_next_record(None, new).nodes == {}


def test_finished_node_is_counted_and_failed_node_is_named() -> None:
    journal = start_journal()
    journal.node_finished("w-1")
    record = journal.record
    assert (record.finished, record.collect(lambda node: node.failure), record.steps) == (
        1,
        {"w-2": "broken"},
        {},
    )


def test_next_step_drops_job_of_previous_step() -> None:
    journal = start_journal()
    journal.step_started("w-1", "verify")
    assert journal.record.steps == {"w-1": StepInProgress("verify", journal.record.started)}


def test_newest_lines_are_kept_and_all_lines_are_counted() -> None:
    journal = writer(FakeKube())
    for number in range(journal_record.MAX_LINES + 50):
        journal.log_line(LogLine(str(number)))
    record = journal.record
    assert (len(record.lines), record.line_count) == (
        journal_record.MAX_LINES,
        journal_record.MAX_LINES + 50,
    )
    assert record.get_lines_after(record.line_count - 2) == (LogLine("248"), LogLine("249"))
    assert record.get_lines_after(record.line_count) == ()
    assert len(record.get_lines_after(0)) == journal_record.MAX_LINES


def test_record_of_any_run_fits_in_config_map() -> None:
    """A full ConfigMap would block every node, because no step starts without being recorded."""
    journal = writer(FakeKube())
    for number in range(300):
        text = "\x1b" * 4_000_000 if number == 299 else "\u00e9" * 1000
        journal.log_line(LogLine(text, NodeUpdate("w-1", text)))
    with journal.batch_writes():
        for number in range(3_000):
            journal.node_finished(f"worker-{number}", "\u00e9" * 1000)
    stored = journal_record.Serializer().serialize(journal.record)
    assert len(stored) < 1_000_000
    record = journal_record.parse(stored)
    assert record is not None
    assert len(record.collect(lambda node: node.failure)) == 3_000


def test_write_encodes_only_the_nodes_that_have_changed() -> None:
    def count_encodings(node_count: int) -> int:
        journal = writer(FakeKube())
        for number in range(node_count):
            journal.update(
                f"w-{number}", reboot=journal_record.RebootRecord(("request",), 1.0, "uid", "")
            )
        journal.save()
        with mock.patch.object(journal_record, "_dump", wraps=journal_record._dump) as dump:
            journal.step_started("w-1", "drain")
        return sum(len(journal_record._dump(*call.args)) for call in dump.call_args_list)

    assert count_encodings(500) == count_encodings(50)


def test_each_write_stores_all_changes_since_the_last_one() -> None:
    kube, chance = FakeKube(), random.Random(1)
    journal = writer(kube)
    facts = {"is_created": [True, False], "unfinished": ["", "1", None], "deferred": [(), ("dns",)]}
    for _ in range(200):
        for fact in chance.choices(list(facts), k=3):
            journal.update(chance.choice(["a", '"b', "c"]), **{fact: chance.choice(facts[fact])})
        journal.save()
        assert read_journal(kube) == journal.record


@pytest.mark.heavy
@pytest.mark.parametrize("operation", ["expansion", "removal"])
def test_facts_of_the_largest_request_fit_and_are_all_kept(operation: str) -> None:
    chance = random.Random(1)
    consent = {"accept_loss": ",".join(f"shop/cache-{number}:data" for number in range(95))}

    def build_node(is_active: bool) -> journal_record.NodeRecord:
        step = StepInProgress("deploy", chance.random(), "1" * 20) if is_active else None
        token = chance.randbytes(16).hex()
        if operation == "removal":
            intent = journal_record.RemovalIntent("", consent, token, "1")
            return journal_record.NodeRecord(step, removal=intent, unwiped="192.0.2.1")
        redeployment = journal_record.Redeployment(token[:12], 1e9 * chance.random(), "a" * 12)
        return journal_record.NodeRecord(
            step, is_joining=True, deferred=("restart-coredns",), redeployment=redeployment
        )

    nodes = {
        f"worker-{number}.rack-{number // 40}.storage.example.com": build_node(number < 100)
        for number in range(500 if operation == "removal" else 5000)
    }
    record = replace(EMPTY, nodes=nodes)

    stored = journal_record.Serializer().serialize(record)

    assert journal_record.COMPRESSED_KEY in json.loads(stored)
    assert len(stored) <= journal_record.MAX_BYTES
    assert journal_record.parse(stored) == record


@pytest.mark.parametrize("content", ["AAAA", "not Base64", 7, None])
def test_damaged_compression_is_no_journal(content: object) -> None:
    assert journal_record.parse(json.dumps({"compressed": content})) is None

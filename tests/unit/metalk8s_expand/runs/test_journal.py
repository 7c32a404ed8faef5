"""Only the newest run writes the journal, before each step, even if responses are lost."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.runs.journal import record as journal_record
from metalk8s_expand.runs.journal import writer as journal
from metalk8s_expand.runs.journal.reader import read_journal
from metalk8s_expand.runs.locking.rules import LockLostError
from tests.fakes.journal import writer
from tests.fakes.kube import CONFIG_MAPS, FakeKube, down

STORED = CONFIG_MAPS.format(journal_record.NAMESPACE)


@pytest.fixture
def kube() -> FakeKube:
    return FakeKube()


def read(kube: FakeKube) -> Any:
    return read_journal(kube)


def test_started_step_is_stored_at_once(kube: FakeKube) -> None:
    run = writer(kube)
    run.node_created("w-1")
    run.step_started("w-1", "deploy")
    run.job_started("w-1", "42")
    record = read(kube)
    assert (record.jobs, record.get("w-1").is_created, record.ended) == ({"42"}, True, None)
    run.node_finished("w-1")
    run.close("ended")
    assert (read(kube).steps, read(kube).outcome) == ({}, "ended")


def test_next_run_reads_steps_of_dead_run(kube: FakeKube) -> None:
    run = writer(kube)
    run.step_started("w-1", "deploy")
    run.job_started("w-1", "42")
    next_run = writer(kube, 8, "r2")
    next_run.save()
    assert read(kube).run == "r2"
    assert next_run.record.jobs == {"42"}
    next_run.reset()
    assert read(kube).steps == {}


def test_write_waits_for_restarting_api_server(kube: FakeKube) -> None:
    run = writer(kube)
    kube.down_until = kube.clock.time + 10
    run.step_started("w-1", "deploy")
    assert set(read(kube).steps) == {"w-1"}


def test_step_is_refused_without_journal_write(kube: FakeKube) -> None:
    run = writer(kube)
    kube.down_until = kube.clock.time + 1000
    with pytest.raises(UnreachableError):
        run.step_started("w-1", "deploy")
    assert kube.clock.time < 1000 + 60


def test_end_of_step_is_stored_with_next_start(kube: FakeKube) -> None:
    run = writer(kube)
    run.step_started("w-1", "deploy")
    kube.down_until = kube.clock.time + 30
    run.node_finished("w-1")
    assert set(read_later(kube).steps) == {"w-1"}
    run.step_started("w-2", "deploy")
    assert set(read(kube).steps) == {"w-2"}


def read_later(kube: FakeKube) -> Any:
    kube.down_until = 0.0
    return read(kube)


def test_write_succeeds_after_lost_response(kube: FakeKube) -> None:
    run = writer(kube)
    kube.after = down(1)
    run.step_started("w-1", "register")
    run.step_started("w-1", "deploy")
    assert read(kube).steps["w-1"].step == "deploy"


def test_older_run_that_resumes_writes_nothing(kube: FakeKube) -> None:
    old = writer(kube)
    old.save()
    new = writer(kube, 8, "r2")
    new.save()
    with pytest.raises(LockLostError, match="r2"):
        old.step_started("w-1", "deploy")
    assert read(kube).run == "r2"


def test_deleted_journal_is_created_again(kube: FakeKube) -> None:
    run = writer(kube)
    run.save()
    del kube.objects[STORED][journal_record.NAME]
    run.step_started("w-1", "deploy")
    assert set(read(kube).steps) == {"w-1"}


def test_damaged_journal_is_replaced(kube: FakeKube) -> None:
    metadata = {"name": journal_record.NAME, "resourceVersion": "0"}
    kube.put(STORED, {"metadata": metadata, "data": {"run": "not ours"}})
    run = writer(kube)
    run.save()
    assert read(kube).run == "r1"


def test_batching_still_writes_jobs_and_new_nodes_at_once(kube: FakeKube) -> None:
    run = writer(kube)
    run.save()
    with run.batch_writes():
        for number in range(10):
            node = f"w-{number}"
            run.step_started(node, "register")
            run.node_created(node)
            run.step_started(node, "deploy")
            run.job_started(node, f"4{number}")
            assert (read(kube).get(node).is_created, read(kube).steps[node].job) == (
                True,
                f"4{number}",
            )
            run.update(node, is_created=False, unfinished=None)
            for step in ("verify", "uncordon"):
                run.step_started(node, step)
            run.node_finished(node)
            run.flush_if_due()
        assert len(kube.writes) == 1 + 2 * 10
        assert read(kube).finished == 9
        kube.clock.sleep(journal.UPDATE_INTERVAL_S)
        run.flush_if_due()
        assert (read(kube).finished, read(kube).nodes) == (10, {})
        run.flush_if_due()
        run.step_started("w-1", "verify")
    assert len(kube.writes) == 1 + 2 * 10 + 2
    assert set(read(kube).steps) == {"w-1"}


def test_batched_write_does_not_wait_for_api_server(kube: FakeKube) -> None:
    run = writer(kube)
    run.save()
    with run.batch_writes():
        run.step_started("w-1", "verify")
        kube.clock.sleep(journal.UPDATE_INTERVAL_S)
        kube.down_until = kube.clock.time + 5
        run.flush_if_due()
        assert kube.clock.time < kube.down_until
        kube.clock.sleep(5)
        run.flush_if_due()
        assert set(read(kube).steps) == {"w-1"}


def test_write_that_timed_out_is_not_repeated_at_once(kube: FakeKube) -> None:
    def time_out(request: str) -> None:
        kube.clock.sleep(10)
        raise UnreachableError("timed out")

    run = writer(kube)
    run.save()
    with run.batch_writes():
        run.step_started("w-1", "verify")
        run.step_started("w-1", "uncordon")
        kube.clock.sleep(journal.UPDATE_INTERVAL_S)
        started_at = kube.clock.time
        with mock.patch.object(kube, "fail", time_out):
            run.flush_if_due()
            failed_at = kube.clock.time
            run.flush_if_due()
        assert started_at < failed_at == kube.clock.time

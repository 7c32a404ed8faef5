"""A large etcd snapshot delays only the change of the members."""

from __future__ import annotations

import os
import signal
import time
from dataclasses import replace

import mock
import pytest

from metalk8s_expand.cluster.etcd.snapshots import backup as snapshots_backup
from metalk8s_expand.operations.expansion import background_snapshot
from metalk8s_expand.platform.errors import PreflightError, UnreachableError
from tests.fakes.metalk8s_cluster import read_deployment
from tests.timing import GENEROUS_S

SNAPSHOT = {"path": "/snapshot.db", "bytes": 10**9}


@pytest.fixture
def expand_with(metalk8s, tmp_path):
    """Return a function that expands, with a snapshot that ends once the worker is deployed."""
    metalk8s.etcd.put(
        replace(metalk8s.member("boot"), db_size=background_snapshot.MIN_DATABASE_BYTES)
    )
    metalk8s.declare("cp-1", "w-1")
    worker_is_done = tmp_path / "worker-is-done"

    def watch():
        if not worker_is_done.exists() and any(job.ended for job in metalk8s.jobs_of("w-1")):
            assert metalk8s.etcd.changed == []
            worker_is_done.touch()
        # The fake clock must not outrun the real child process.
        time.sleep(0.01 if worker_is_done.exists() and not metalk8s.etcd.changed else 0)

    def expand(finish):
        def take(*arguments):
            deadline = time.monotonic() + GENEROUS_S
            while not worker_is_done.exists() and time.monotonic() < deadline:
                time.sleep(0.01)
            report_progress = arguments[-1]
            report_progress("", "snapshot", "downloaded 50%")
            return finish()

        metalk8s.on_tick = watch
        with mock.patch.object(snapshots_backup, "take_snapshot", take):
            return metalk8s.expand()

    return expand


def fail():
    raise UnreachableError("no member delivers a snapshot", hint="fix etcd")


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def test_worker_is_deployed_during_the_snapshot(metalk8s, expand_with):
    report = expand_with(lambda: SNAPSHOT)

    assert (report["retcode"], report["snapshot"]) == (0, SNAPSHOT)
    assert metalk8s.jobs_of("cp-1")[0].started >= metalk8s.jobs_of("w-1")[0].ended
    [phase] = [phase for phase in report["phases"] if phase["name"] == "snapshot"]
    [worker], [member] = metalk8s.jobs_of("w-1"), metalk8s.jobs_of("cp-1")
    assert phase["started"] <= worker.started
    # Durations are rounded to milliseconds.
    assert worker.ended - 0.001 <= phase["started"] + phase["elapsed"] <= member.started + 0.001


def test_progress_of_the_child_is_printed_by_the_run(metalk8s, expand_with, capsys):
    metalk8s.opts.update({"__cli": "salt-run", "output": "json"})

    expand_with(lambda: SNAPSHOT)

    assert capsys.readouterr().err.count("cluster  snapshot: downloaded 50%\n") == 1


@pytest.mark.parametrize(("finish", "error"), [(fail, "UnreachableError"), (die, "ExpandError")])
def test_failed_snapshot_keeps_the_members_as_they_are(metalk8s, expand_with, finish, error):
    report = expand_with(finish)

    assert read_deployment(report, "cp-1")["error"]["type"] == error
    assert read_deployment(report, "w-1")["ok"]
    assert metalk8s.etcd.changed == []


def test_lack_of_space_still_stops_the_run_before_any_change(metalk8s, expand_with):
    metalk8s.etcd.put(replace(metalk8s.member("boot"), db_size=2**60))

    assert expand_with(fail)["retcode"] == PreflightError.retcode

    assert set(metalk8s.kube.nodes_by_name) == {"boot"}

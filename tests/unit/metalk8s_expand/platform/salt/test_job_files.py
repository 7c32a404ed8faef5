"""The files that mark running runner jobs on Salt 3002."""

from __future__ import annotations

import errno

import mock
import pytest
import salt.payload
import salt.runner
import salt.utils.master

from metalk8s_expand.platform.salt.in_process import runners

JID = "20260101000000000000"


def run_job(cachedir, serialize):
    """Run a job as Salt 3002 does, and return the names of the files that existed meanwhile."""
    (cachedir / "proc").mkdir()
    files_during_job = []

    class RunnerClient:
        def __init__(self, opts):
            pass

        def asynchronous(self, function, low, user, pub):
            self.low(function, {**low, "__jid__": pub["jid"]})

        def low(self, function, low):
            files_during_job.extend(list_files(cachedir))

    opts = {"cachedir": str(cachedir)}
    with (
        mock.patch.object(runners, "has_job_titles", return_value=False),
        mock.patch.object(salt.runner, "RunnerClient", RunnerClient),
        mock.patch.object(
            salt.payload, "Serial", return_value=mock.Mock(dumps=serialize), create=True
        ),
    ):
        runners.RunnerJob(opts, JID, "state.orchestrate", {"arg": ["example"]})
    return files_during_job


def list_files(directory):
    return [path.name for path in directory.rglob("*") if path.is_file()]


def test_listing_jobs_does_not_kill_a_job_that_is_starting(tmp_path):
    def list_jobs_and_serialize(job):
        salt.utils.master.get_running_jobs({"cachedir": str(tmp_path)})
        return salt.payload.dumps(job)

    assert run_job(tmp_path, list_jobs_and_serialize) == [JID]
    assert list_files(tmp_path) == []


def test_failed_write_leaves_no_file(tmp_path):
    full_disk = OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        run_job(tmp_path, mock.Mock(side_effect=full_disk))

    assert list_files(tmp_path) == []

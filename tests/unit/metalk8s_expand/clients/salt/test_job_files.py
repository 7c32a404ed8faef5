"""The files that mark running runner jobs on Salt 3002."""

from __future__ import annotations

import mock
import salt.payload
import salt.runner

from metalk8s_expand.salt_calls import runners

JID = "20260101000000000000"


def test_listing_jobs_does_not_kill_a_job_that_is_starting(tmp_path):
    (tmp_path / "proc").mkdir()
    opts = {"cachedir": str(tmp_path)}
    files_during_job = []

    class RunnerClient:
        def __init__(self, opts):
            pass

        def asynchronous(self, function, low, user, pub):
            self.low(function, {**low, "__jid__": pub["jid"]})

        def low(self, function, low):
            files_during_job.extend(path.name for path in tmp_path.rglob("*") if path.is_file())

    def list_jobs_and_serialize(job):
        runners.list_job_files(opts)
        return salt.payload.dumps(job)

    serial = mock.Mock(dumps=list_jobs_and_serialize)
    with (
        mock.patch.object(runners, "has_job_titles", return_value=False),
        mock.patch.object(salt.runner, "RunnerClient", RunnerClient),
        mock.patch.object(salt.payload, "Serial", return_value=serial, create=True),
    ):
        runners.RunnerJob(opts, JID, "state.orchestrate", {"arg": ["example"]}, "root").close()

    assert files_during_job == [JID]
    assert not list((tmp_path / "proc").iterdir())

"""Find deployments from MetalK8s's UI on Salt 3002, whose processes have no titles."""

import time
from typing import NamedTuple

import mock
import psutil
import pytest

from metalk8s_expand.platform.salt import running_jobs


class Process(NamedTuple):
    pid: int
    parent: int
    session: int
    age_s: float
    command: tuple = ("/usr/libexec/platform-python", "-s", "/usr/bin/salt-master")

    def ppid(self):
        return self.parent

    def cmdline(self):
        return list(self.command)

    def create_time(self):
        return time.time() - self.age_s


MASTER = Process(10, 0, 10, 9000)
WORKER = Process(11, 10, 10, 8999)
JOB = Process(501, 1, 500, 60)
FORK_OF_JOB = Process(420, 501, 500, 30)
SHIM = ("/tree/python/bin/python3", "-I", "/tree/shim/metalk8s_expand_shim/child.py")


@pytest.mark.parametrize(
    ("processes", "own_pid", "expected"),
    [
        pytest.param([FORK_OF_JOB, JOB, WORKER, MASTER], 7, [JOB.pid], id="listed once"),
        pytest.param([MASTER, WORKER, JOB._replace(age_s=2)], 7, [], id="short job"),
        pytest.param([MASTER, JOB, FORK_OF_JOB], JOB.pid, [], id="known job and its fork"),
        pytest.param([MASTER, JOB, Process(502, JOB.pid, 502, 59, SHIM)], 7, [], id="our job"),
        pytest.param([Process(5, 1, 5, 60, ("sleep", "100"))], 7, [], id="no master"),
    ],
)
def test_only_an_unknown_lasting_session_is_a_job(tmp_path, processes, own_pid, expected):
    by_pid = {process.pid: process for process in processes}
    for pid in by_pid:
        (tmp_path / str(pid)).mkdir()

    def find_process(pid):
        if pid not in by_pid:
            raise psutil.NoSuchProcess(pid)
        return by_pid[pid]

    with (
        mock.patch.object(running_jobs, "PROC", tmp_path),
        mock.patch("salt.utils.master.get_running_jobs", return_value=[]),
        mock.patch("salt.version.__version_info__", (3002, 9)),
        mock.patch("psutil.Process", find_process),
        mock.patch("os.getsid", lambda pid: by_pid[pid].session),
        mock.patch("os.getpid", return_value=own_pid),
    ):
        runners = running_jobs.list_runners({})

    assert [runner.pid for runner in runners] == expected

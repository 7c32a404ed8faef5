"""Find deployments from MetalK8s's UI on Salt 3002, whose processes have no titles."""

from metalk8s_expand.platform.salt.running_jobs import ProcessInfo, select_jobs

COMMAND = ("/usr/libexec/platform-python", "-s", "/usr/bin/salt-master")
MASTER = ProcessInfo(10, 0, 10, 9000, COMMAND)
WORKER = ProcessInfo(11, 10, 10, 8999, COMMAND)
JOB = ProcessInfo(501, 1, 500, 60, COMMAND)
FORK_OF_JOB = ProcessInfo(520, 501, 500, 30, COMMAND)


def test_job_is_listed_once():
    assert select_jobs([FORK_OF_JOB, JOB, WORKER, MASTER], ()) == [JOB.pid]


def test_short_job_is_ignored():
    assert select_jobs([MASTER, WORKER, ProcessInfo(501, 1, 500, 2, COMMAND)], ()) == []


def test_known_job_and_its_forks_are_ignored():
    assert select_jobs([MASTER, JOB, FORK_OF_JOB], [JOB.pid]) == []


def test_job_of_this_extension_is_ignored():
    command = ("/tree/python/bin/python3", "-I", "/tree/shim/metalk8s_expand_shim/child.py")
    assert select_jobs([MASTER, JOB, ProcessInfo(502, JOB.pid, 502, 59, command)], ()) == []


def test_no_master_has_no_jobs():
    assert select_jobs([ProcessInfo(5, 1, 5, 60, ("sleep", "100"))], ()) == []

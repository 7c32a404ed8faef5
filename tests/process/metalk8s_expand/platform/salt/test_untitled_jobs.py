"""Recognize a real job process that has no title."""

import subprocess
import sys
from contextlib import ExitStack

import mock
import pytest

from metalk8s_expand.platform.salt import running_jobs


@pytest.mark.parametrize(("salt_version", "is_listed"), [((3002, 9), True), ((3006, 28), False)])
def test_detached_process_counts_as_an_orchestration_on_salt_3002(
    tmp_path, salt_version, is_listed
):
    program = tmp_path / "salt-master"
    program.write_text("import sys; print(flush=True); sys.stdin.read()")
    with ExitStack() as stack:
        for _ in ("master", "job"):
            process = stack.enter_context(
                subprocess.Popen(
                    [sys.executable, program],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    start_new_session=True,
                )
            )
            process.stdout.readline()
        stack.enter_context(mock.patch("salt.version.__version_info__", salt_version))
        stack.enter_context(mock.patch.object(running_jobs, "MIN_AGE_S", -10))

        runners = running_jobs.list_runners({"cachedir": str(tmp_path)})

    expected = running_jobs.RunnerProcess(("fun=state.orchestrate",), process.pid)
    assert (expected in runners) == is_listed

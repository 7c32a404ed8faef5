"""Run the command of a test Pod's check, with a ``wget`` that connects to nothing."""

import contextlib
import os
import signal
import subprocess

import pytest

from metalk8s_expand.operations.pod_test import pods
from tests.timing import GENEROUS_S, eventually

RESPOND = "echo '  HTTP/1.1 200 OK' >&2"


@pytest.fixture
def start_check(tmp_path):
    """Return a function that starts the check. Its script sees the number of calls in ``$n``."""
    started = []

    def start(script):
        wget = tmp_path / "wget"
        count = f"echo >> {tmp_path}/calls; n=$(wc -l < {tmp_path}/calls)"
        wget.write_text(f"#!/bin/sh\n{count}\n{script}\n")
        wget.chmod(0o755)
        pod = pods.build_pod({}, "node", "image", {"service": "192.0.2.1:8080"})
        environment = {"PATH": f"{tmp_path}:{os.defpath}"}
        command = pod["spec"]["containers"][1]["command"]
        started.append(
            subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True)
        )
        return started[-1]

    yield start
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def count_calls(directory):
    calls = directory / "calls"
    return len(calls.read_text()) if calls.exists() else 0


def test_hanging_first_attempt_does_not_hold_up_the_check(start_check, tmp_path):
    check = start_check(f"test $n != 1 || exec sleep 600; {RESPOND}")

    assert check.wait(GENEROUS_S) == 0
    assert count_calls(tmp_path) > pods.REQUIRED_SUCCESSES


def test_target_that_fails_now_and_then_does_not_pass(start_check, tmp_path):
    check = start_check(f"test $((n % 10)) = 0 || {RESPOND}")

    eventually("the attempts", lambda: count_calls(tmp_path) > 2 * pods.REQUIRED_SUCCESSES)
    assert check.poll() is None


def test_hanging_attempts_do_not_pile_up(start_check, tmp_path):
    check = start_check("exec sleep 600")

    eventually("the attempts", lambda: count_calls(tmp_path) >= 6)
    with pytest.raises(subprocess.TimeoutExpired):
        check.wait(0.5)
    assert count_calls(tmp_path) == 6

"""Fail a test that signals a process which it has not started, such as the PID of a fake job."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import mock
import psutil
import pytest

# This variable identifies a descendant of the test process after its parent has exited.
MARKER = "STARTED_BY_TEST_PROCESS"
EXEC_TIMEOUT_S = 2.0


def _read_marker(process: psutil.Process) -> str | None:
    # Linux shows an empty environment while a process executes another program.
    deadline = time.monotonic() + EXEC_TIMEOUT_S
    while not (environment := process.environ()) and time.monotonic() < deadline:
        time.sleep(0.01)
    return environment.get(MARKER)


def _is_foreign(pid: int, test_process: psutil.Process) -> bool:
    try:
        process = psutil.Process(pid)
        if test_process in (process, *process.parents()):
            return False
        if _read_marker(process) == str(test_process.pid):
            return False
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.AccessDenied:
        return True
    except psutil.NoSuchProcess:
        return False


def _guard(send: Callable[[int, int], None]) -> Callable[[int, int], None]:
    test_process = psutil.Process()

    def guarded(target: int, number: int) -> None:
        # A process group is judged by its leader. Signal 0 only checks that a process exists.
        if number and _is_foreign(abs(target) or os.getpgrp(), test_process):
            pytest.fail(f"a test sends signal {number} to process {target}, which it did not start")
        send(target, number)

    return guarded


@contextmanager
def forbid_foreign_signals() -> Iterator[None]:
    with (
        mock.patch.dict(os.environ, {MARKER: str(os.getpid())}),
        mock.patch.multiple(os, kill=_guard(os.kill), killpg=_guard(os.killpg)),
    ):
        yield

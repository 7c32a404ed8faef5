"""The guards also apply to the processes that tests start."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from tests.extension import ROOT
from tests.timing import GENEROUS_S, HANG_S


def python(program: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )


def test_processes_of_tests_are_guarded() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        result = python(
            "import socket, sys; sys.modules['sitecustomize'].is_local = lambda host: False;"
            f" socket.create_connection({(host, port)})"
        )
    assert result.returncode == 1
    assert f"LeavesLoopbackError: a test sends to {host} port {port}" in result.stderr


TRACERS = """
import sys, threading
def trace():
    for _ in range(100_000):
        sys.settrace(None)
sys.setswitchinterval(1e-6)
for _ in range(8):
    threading.Thread(target=trace).start()
"""


def test_threads_set_their_tracers_at_the_same_time() -> None:
    """Coverage does this. If it killed a thread, a pool would wait forever for its work."""
    result = python(TRACERS)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for namespaces")
def test_sandbox_hides_other_processes_and_kills_its_own() -> None:
    # The output stays open for as long as the sleep survives.
    script = f"echo /proc/[0-9]*; sleep {HANG_S} & exit 3"
    command = [ROOT / "tests/sandbox", "sh", "-c", script]

    result = subprocess.run(command, capture_output=True, timeout=GENEROUS_S, check=False)

    assert (result.returncode, len(result.stdout.split())) == (3, 2)

"""Test the default target of the Makefile, and the runner behind ``make test``."""

import os
import signal
import subprocess
import sys

import pytest

from tests.extension import ROOT
from tests.timing import GENEROUS_S, HANG_S

# An outer make must not pass its options to the ones that these tests start.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
SUITES = f"""
good:
\t@echo '===== 3 passed, 1 deselected in 0.10s ====='
bad:
\t@echo 'FAILED tests/test_a.py::test_b - assert 1 == 2'
\t@echo '===== 1 failed, 2 passed in 61.00s (0:01:01) ====='
\t@false
later:
\t@touch later-ran
writer:
\t@timeout {HANG_S} sh -c 'echo hello > pipe'
reader:
\t@timeout {HANG_S} cat pipe
endless:
\t@exec 3> pipe; exec sleep {HANG_S}
"""


@pytest.fixture
def start_suites(tmp_path):
    (tmp_path / "Makefile").write_text(SUITES)
    os.mkfifo(tmp_path / "pipe")

    def start(*lanes):
        return subprocess.Popen(
            [sys.executable, ROOT / "tests" / "suites.py", "--logs", "logs", *lanes],
            cwd=tmp_path,
            env=ENVIRONMENT,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    # A shell starts background commands with SIGINT ignored, and children inherit that.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield start
    signal.signal(signal.SIGINT, previous)


def read_summary(process):
    output, _ = process.communicate(timeout=GENEROUS_S)
    return output.partition("== Summary\n")[2].splitlines()


def test_bare_make_only_prints_help():
    def make(*arguments):
        command = ["make", "--no-print-directory", *arguments]
        return subprocess.check_output(
            command, cwd=ROOT, env=ENVIRONMENT, text=True, timeout=GENEROUS_S
        )

    # Compare dry runs first, so that a regression does not start a cluster.
    assert make("--dry-run") == make("--dry-run", "help")
    targets = {line.split()[0] for line in make().splitlines() if line.startswith("  ")}
    assert targets >= {"demo", "check", "test"}


def test_suite_of_two_lanes_runs_once_in_the_lane_that_is_free(start_suites):
    # The first lane cannot continue before the second one has run the writer.
    process = start_suites("reader writer", "writer")

    summary = read_summary(process)

    assert process.returncode == 0
    assert [line.split()[:2] for line in summary[:-1]] == [
        ["reader", "passed"],
        ["writer", "passed"],
    ]


def test_failed_suite_does_not_stop_the_later_ones(start_suites, tmp_path):
    process = start_suites("bad later", "good")

    summary = read_summary(process)

    assert process.returncode == 1
    assert (tmp_path / "later-ran").exists()
    rows = [line for line in summary[:-1] if not line.startswith(" ")]
    assert [row.split()[:2] for row in rows] == [
        ["bad", "FAILED"],
        ["later", "passed"],
        ["good", "passed"],
    ]
    assert rows[0].endswith("1 failed, 2 passed")
    assert "tests/test_a.py::test_b" in summary[1]
    assert summary[-1].startswith("2 of 3 ")


def test_lanes_run_in_parallel(start_suites, tmp_path):
    # Each end of the pipe blocks until the other one is open.
    process = start_suites("writer", "reader")

    read_summary(process)

    assert process.returncode == 0
    assert (tmp_path / "logs" / "reader.log").read_text() == "hello\n"


def test_interrupt_starts_no_further_suite(start_suites, tmp_path):
    process = start_suites("endless later")

    with (tmp_path / "pipe").open():
        os.killpg(process.pid, signal.SIGINT)
        summary = read_summary(process)

    assert process.returncode == 130
    assert not (tmp_path / "later-ran").exists()
    assert summary[-2].split() == ["later", "not", "run"]

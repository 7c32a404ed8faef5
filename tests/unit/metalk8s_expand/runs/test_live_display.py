"""Progress is redrawn in place on a terminal, and printed line by line elsewhere."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.clock import TickingClock
from metalk8s_expand.platform.console.terminal import RedrawnLines
from metalk8s_expand.runs.output import live_display, progress
from metalk8s_expand.runs.output.events import StepState
from metalk8s_expand.runs.output.lines import LogLine, NodeUpdate
from metalk8s_expand.runs.output.progress import Progress
from tests.fakes.clock import FakeClock
from tests.fakes.journal import writer
from tests.fakes.kube import FakeKube


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def stderr(monkeypatch: pytest.MonkeyPatch) -> Iterator[Terminal]:
    terminal = Terminal()
    # pytest sets ``sys.stderr`` itself between a fixture and its test.
    streams = SimpleNamespace(stderr=terminal)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", "1")
    with mock.patch.object(progress, "sys", streams):
        yield terminal


class Run:
    """A run of ``salt-run`` with its journal's record."""

    def __init__(self, cli: str = "salt-run") -> None:
        self.clock = FakeClock()
        self.journal = writer(FakeKube(clock=self.clock))
        self.lines: list[LogLine] = []
        self.progress = Progress({"__cli": cli}, self.clock)
        self.progress.listener = self.lines.append

    def show(self) -> None:
        self.progress.start_display(lambda: self.journal.record)

    def starts(self, node: str, step: str) -> None:
        self.progress(node, step, "started", is_step_boundary=True)
        self.progress.step(node, step, StepState.STARTED)
        self.journal.step_started(node, step)

    def after(self, seconds: float) -> None:
        self.clock.sleep(seconds)
        self.progress.tick()


def read_last_frame(stderr: Terminal) -> list[str]:
    """Return the lines of the last frame."""
    rows = stderr.getvalue().rpartition("\r")[2].split("\x1b[2K")[1:]
    return [row.removesuffix("\x1b[J").strip() for row in rows]


def test_active_nodes_and_finished_nodes(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.progress.set_node_count(2)
    run.starts("w-1", "deploy")
    run.starts("w-2", "deploy")
    run.progress("w-1", "deploy", "job 42")
    run.after(10)
    assert read_last_frame(stderr) == [
        "w-1  deploy  00:10  job 42",
        "w-2  deploy  00:10  deploying the node",
        "[00:10] 0/2 finished, 2 in progress",
    ]
    run.journal.node_finished("w-1", "")
    run.journal.node_finished("w-2", "it broke")
    run.after(5)
    assert read_last_frame(stderr) == [
        "w-1  done    00:15",
        "w-2  FAILED         it broke",
        "[00:15] 2/2 finished, 1 FAILED",
    ]
    assert [line.update for line in run.lines] == [
        NodeUpdate("w-1"),
        NodeUpdate("w-2"),
        NodeUpdate("w-1", "job 42"),
    ]
    assert run.lines[-1].text == "[00:00] w-1      deploy: job 42"


def test_host_checks_are_shown_before_journal_has_nodes(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.progress.step("w-1", "check_ssh", StepState.STARTED)
    run.progress("w-1", "preflight", "asking 192.0.2.1")
    run.after(1)
    assert read_last_frame(stderr)[0] == "w-1  check_ssh  00:01  asking 192.0.2.1"
    run.progress.step("w-1", "check_ssh", StepState.DONE)
    run.after(1)
    assert read_last_frame(stderr) == ["[00:02] 0 nodes finished"]


def test_line_of_cluster_stays(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.starts("w-1", "verify")
    run.after(1)
    run.progress("", "resume", "waiting\x1b[2J")
    assert stderr.getvalue().endswith("cluster  resume: waiting\\x1b[2J\n")


def test_warning_about_a_node_stays(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.progress("w-1", "warning", "its volumes are lost")
    assert stderr.getvalue().endswith("w-1      warning: its volumes are lost\n")


def test_step_is_drawn_before_it_blocks(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.starts("cp-1", "member")
    run.starts("cp-1", "retire")
    assert read_last_frame(stderr)[0].startswith("cp-1  retire  00:00  stopping services")


def test_follower_forgets_the_detail_of_the_previous_step(stderr: Terminal) -> None:
    run = Run("master")
    run.progress.set_detail("w-1", "deploy", "running a state")
    run.progress.step("w-1", "verify", StepState.STARTED)
    follower = Run()
    follower.show()
    follower.journal.step_started("w-1", "verify")
    for line in run.lines:
        follower.progress.follow_line(line)
    follower.after(1)
    assert read_last_frame(stderr)[0] == "w-1  verify  00:01"


@pytest.mark.parametrize("end", ["close", "error"])
def test_last_frame_stays(stderr: Terminal, end: str) -> None:
    run = Run()
    run.show()
    run.starts("w-1", "verify")
    run.after(1)
    run.journal.node_finished("w-1", "x" if end == "error" else "")
    run.progress.close()
    size = len(stderr.getvalue())
    assert read_last_frame(stderr)[-1].startswith("[00:01] 1 node finished")
    run.after(5)
    assert len(stderr.getvalue()) == size
    run.progress("w-1", "verify", "a line again")
    assert stderr.getvalue().endswith("verify: a line again\n")


def test_followed_run_is_shown_from_its_lines(stderr: Terminal) -> None:
    run = Run()
    run.show()
    run.journal.step_started("w-1", "deploy")
    run.progress.follow_line(LogLine("in any format", NodeUpdate("w-1", "job 42")))
    run.progress.follow_line(LogLine("[   1.0 s] cluster          resume: waiting"))
    run.progress.follow_line(LogLine("the run has ended"))
    run.after(1)
    assert read_last_frame(stderr)[0] == "w-1  deploy  00:01  job 42"
    assert "resume: waiting\n" in stderr.getvalue()
    assert "the run has ended\n" in stderr.getvalue()


@pytest.mark.parametrize(
    ("variables", "cli"),
    [({"TERM": "dumb"}, "salt-run"), ({"TERM": ""}, "salt-run"), ({}, "master")],
)
def test_dumb_terminal_and_job_have_lines(
    stderr: Terminal, monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], cli: str
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    run = Run(cli)
    run.show()
    run.starts("w-1", "deploy")
    run.after(1)
    run.progress.close()
    expected = "[00:00] w-1      deploy: started\n" if cli == "salt-run" else ""
    assert stderr.getvalue() == expected


def test_narrow_terminal_has_lines(stderr: Terminal) -> None:
    class Narrow(RedrawnLines):
        size: Any = os.terminal_size((30, 24))

    with mock.patch.object(live_display, "RedrawnLines", Narrow):
        assert live_display.open_display(stderr, lambda: None) is None


def test_clock_calls_display_while_it_sleeps() -> None:
    ticks: list[int] = []
    clock = TickingClock(FakeClock(), lambda: ticks.append(1))
    started = clock.monotonic()
    clock.sleep(1)
    assert clock.monotonic() - started == 1
    assert len(ticks) == 3

"""Detect a stalled etcd learner from its metrics, and restart it."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import mock
import pytest
from hypothesis import given
from hypothesis import strategies as st

from metalk8s_expand.deployments.standalone.host import local_etcd
from metalk8s_expand.deployments.standalone.host.local_etcd import (
    GRACE_PERIOD_S,
    STALL_THRESHOLD_S,
    LocalServer,
    StartupMonitor,
    StartupStatus,
    parse_startup_status,
)
from metalk8s_expand.runs.locking.rules import LockLostError
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_metrics import WAITING
from tests.fakes.etcd_server import STALLED, FakeServer

CONFIG = "/etc/kubernetes/etcd/etcd.yaml"
ETCD = f"etcd\0--config-file={CONFIG}\0"


class Handler(BaseHTTPRequestHandler):
    """Serves the metrics of a stalled learner."""

    def do_GET(self) -> None:
        text = WAITING.encode() if self.path == "/metrics" else b""
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@pytest.fixture
def serving() -> Iterator[None]:
    """Serve the metrics of a learner that waits."""
    server = HTTPServer(("127.0.0.1", 0), Handler)
    with mock.patch.object(local_etcd, "METRICS_ENDPOINT", server.server_address):
        thread = Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.usefixtures("serving")
def test_stalled_learner_is_detected_from_its_metrics() -> None:
    assert LocalServer(CONFIG).read_status() == StartupStatus(starting=True, stalled=True)


def test_process_without_metrics_counts_as_starting() -> None:
    """Its client port is already open, but a request to it would block until startup is over."""
    with mock.patch.object(local_etcd, "METRICS_ENDPOINT", ("127.0.0.1", 1)):
        assert LocalServer(CONFIG).read_status() == StartupStatus(starting=True)


class TestTerminate:
    @pytest.fixture
    def killed(self, tmp_path: Path) -> Iterator[list[tuple[int, int]]]:
        """The signals sent to processes below a directory; process 9 has already exited."""
        sent: list[tuple[int, int]] = []

        def kill(pid: int, number: int) -> None:
            if pid == 9:
                raise ProcessLookupError
            sent.append((pid, number))

        with (
            mock.patch.object(local_etcd, "PROC", tmp_path),
            mock.patch.object(local_etcd.os, "kill", kill),
        ):
            yield sent

    @staticmethod
    def process(base: Path, name: str, command: str) -> None:
        (base / name).mkdir()
        (base / name / "cmdline").write_text(command)

    def test_only_the_process_with_this_configuration_is_terminated(
        self, killed: list[tuple[int, int]], tmp_path: Path
    ) -> None:
        self.process(tmp_path, "7", ETCD)
        self.process(tmp_path, "8", "etcd\0--config-file=/tmp/other.yaml\0")
        self.process(tmp_path, "9", ETCD)
        self.process(tmp_path, "self", ETCD)
        self.process(tmp_path, "10", f"grep\0{ETCD}")
        (tmp_path / "11").mkdir()
        assert LocalServer(CONFIG).terminate()
        assert killed == [(7, signal.SIGTERM)]

    def test_nothing_is_terminated_without_the_process(
        self, killed: list[tuple[int, int]], tmp_path: Path
    ) -> None:
        self.process(tmp_path, "9", ETCD)
        assert not LocalServer(CONFIG).terminate()
        assert killed == []


def test_learner_with_a_snapshot_and_a_pending_proposal_is_stalled() -> None:
    assert parse_startup_status(WAITING) == StartupStatus(starting=True, stalled=True)


@pytest.mark.parametrize(
    ("line", "other", "starting"),
    [
        # A learner before its first entries.
        ("is_learner 1", "is_learner 0", True),
        ("has_leader 1", "has_leader 0", True),
        ("has_leader 1", "has_leader one", True),
        ("pending 1", "pending 0", False),
        ("in_progress_total 0", "in_progress_total 1", True),
        ('{From="8663b7a704ab6a6e"} 1\netcd_network_snapshot_receive_total', "{} 0\netcd_x", True),
        ("etcd_server_is_learner 1\n", "", True),
        ("etcd_server_snapshot_apply_in_progress_total 0\n", "", True),
    ],
)
def test_any_other_member_is_not_stalled(line: str, other: str, starting: bool) -> None:
    assert line in WAITING
    assert parse_startup_status(WAITING.replace(line, other)) == StartupStatus(starting=starting)


@given(st.text())
def test_any_text_is_read(text: str) -> None:
    assert not parse_startup_status(text).stalled


def test_text_without_metrics_gives_default_status() -> None:
    assert parse_startup_status("<html>") == StartupStatus()


class Learner:
    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.server = FakeServer()
        self.lost_lock = False
        self.monitor = StartupMonitor(self.server, clock, self.ensure_not_superseded)  # type: ignore[arg-type]

    def ensure_not_superseded(self) -> None:
        if self.lost_lock:
            raise LockLostError("a newer run holds the lock")

    def poll_after(self, *after: float) -> int:
        """Poll after each of these delays, and return how often the process was terminated."""
        for seconds in after:
            self.clock.time += seconds
            self.monitor.poll()
        return self.server.terminations


@pytest.fixture
def learner(clock: FakeClock) -> Learner:
    return Learner(clock)


def test_stalled_learner_is_restarted_once(learner: Learner) -> None:
    assert learner.poll_after(0) == 0
    assert learner.poll_after(STALL_THRESHOLD_S / 2) == 0
    assert learner.poll_after(STALL_THRESHOLD_S / 2) == 1
    assert learner.monitor.restarted
    assert learner.poll_after(*[STALL_THRESHOLD_S] * 5) == 1


def test_brief_stall_causes_no_restart(learner: Learner) -> None:
    learner.poll_after(0)
    learner.server.state = StartupStatus()
    learner.poll_after(STALL_THRESHOLD_S)
    learner.server.state = STALLED
    assert learner.poll_after(0, STALL_THRESHOLD_S / 2) == 0


def test_failed_termination_is_retried(learner: Learner) -> None:
    learner.server.runs = False
    assert learner.poll_after(0, STALL_THRESHOLD_S) == 0
    assert not learner.monitor.restarted
    learner.server.runs = True
    assert learner.poll_after(0) == 1


def test_run_without_the_lock_restarts_nothing(learner: Learner) -> None:
    learner.lost_lock = True
    with pytest.raises(LockLostError):
        learner.poll_after(0, STALL_THRESHOLD_S)
    assert learner.server.terminations == 0


def test_starting_member_is_not_queried_during_grace_period(learner: Learner) -> None:
    learner.server.state = StartupStatus()
    assert not learner.monitor.poll()
    learner.server.state = StartupStatus(starting=True)
    assert learner.monitor.poll()
    learner.clock.time += GRACE_PERIOD_S - 0.1
    assert learner.monitor.poll()
    learner.clock.time += 0.1
    assert not learner.monitor.poll()

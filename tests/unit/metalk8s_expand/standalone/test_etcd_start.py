"""The start of the local etcd member: its metrics, the end of its process, and the restart of a learner."""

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

from metalk8s_expand.runs.lock_rules import LockLostError
from metalk8s_expand.standalone import etcd_files
from metalk8s_expand.standalone.etcd_files import (
    GRACE_PERIOD_S,
    LOST_AFTER_S,
    LearnerStart,
    LocalServer,
    MemberStart,
    member_start,
)
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_metrics import WAITING
from tests.fakes.etcd_server import LOST, FakeServer

CONFIG = "/etc/kubernetes/etcd/etcd.yaml"
ETCD = f"etcd\0--config-file={CONFIG}\0"


class Handler(BaseHTTPRequestHandler):
    """Answers with WAITING."""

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
    with mock.patch.object(etcd_files, "METRICS", server.server_address):
        thread = Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.usefixtures("serving")
def test_learner_that_waits_is_known_by_its_metrics() -> None:
    assert LocalServer(CONFIG).start() == MemberStart(starting=True, lost=True)


def test_process_that_does_not_answer_yet_starts() -> None:
    """A request to its port for clients, which is open already, would wait for the whole start."""
    with mock.patch.object(etcd_files, "METRICS", ("127.0.0.1", 1)):
        assert LocalServer(CONFIG).start() == MemberStart(starting=True)


class TestEnd:
    @pytest.fixture
    def killed(self, tmp_path: Path) -> Iterator[list[tuple[int, int]]]:
        """The signals sent to processes below a directory; process 9 has ended meanwhile."""
        sent: list[tuple[int, int]] = []

        def kill(pid: int, number: int) -> None:
            if pid == 9:
                raise ProcessLookupError
            sent.append((pid, number))

        with (
            mock.patch.object(etcd_files, "PROC", tmp_path),
            mock.patch.object(etcd_files.os, "kill", kill),
        ):
            yield sent

    @staticmethod
    def process(base: Path, name: str, command: str) -> None:
        (base / name).mkdir()
        (base / name / "cmdline").write_text(command)

    def test_only_the_process_of_this_configuration_ends(
        self, killed: list[tuple[int, int]], tmp_path: Path
    ) -> None:
        self.process(tmp_path, "7", ETCD)
        self.process(tmp_path, "8", "etcd\0--config-file=/tmp/other.yaml\0")
        self.process(tmp_path, "9", ETCD)
        self.process(tmp_path, "self", ETCD)
        self.process(tmp_path, "10", f"grep\0{ETCD}")
        (tmp_path / "11").mkdir()
        assert LocalServer(CONFIG).end()
        assert killed == [(7, signal.SIGTERM)]

    def test_host_without_the_process_has_none_to_end(
        self, killed: list[tuple[int, int]], tmp_path: Path
    ) -> None:
        self.process(tmp_path, "9", ETCD)
        assert not LocalServer(CONFIG).end()
        assert killed == []


def test_learner_with_a_snapshot_and_a_proposal_waits_for_a_lost_answer() -> None:
    assert member_start(WAITING) == MemberStart(starting=True, lost=True)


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
def test_answer_of_any_other_member_is_not_lost(line: str, other: str, starting: bool) -> None:
    assert line in WAITING
    assert member_start(WAITING.replace(line, other)) == MemberStart(starting=starting)


@given(st.text())
def test_any_text_is_read(text: str) -> None:
    assert not member_start(text).lost


def test_text_without_metrics_tells_nothing() -> None:
    assert member_start("<html>") == MemberStart()


class Setting:
    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.server = FakeServer()
        self.lost_lock = False
        self.start = LearnerStart(self.server, clock, self.admit)  # type: ignore[arg-type]

    def admit(self) -> None:
        if self.lost_lock:
            raise LockLostError("a newer run holds the lock")

    def look(self, *after: float) -> int:
        """Look after each of these seconds, and return how often the process was ended."""
        for seconds in after:
            self.clock.time += seconds
            self.start.is_starting()
        return self.server.ended


@pytest.fixture
def setting(clock: FakeClock) -> Setting:
    return Setting(clock)


def test_learner_that_waits_in_vain_is_restarted_once(setting: Setting) -> None:
    assert setting.look(0) == 0
    assert setting.look(LOST_AFTER_S / 2) == 0
    assert setting.look(LOST_AFTER_S / 2) == 1
    assert setting.start.restarted
    assert setting.look(*[LOST_AFTER_S] * 5) == 1


def test_late_answer_is_waited_for(setting: Setting) -> None:
    setting.look(0)
    setting.server.state = MemberStart()
    setting.look(LOST_AFTER_S)
    setting.server.state = LOST
    assert setting.look(0, LOST_AFTER_S / 2) == 0


def test_process_that_was_not_ended_is_tried_again(setting: Setting) -> None:
    setting.server.runs = False
    assert setting.look(0, LOST_AFTER_S) == 0
    assert not setting.start.restarted
    setting.server.runs = True
    assert setting.look(0) == 1


def test_run_without_the_lock_restarts_nothing(setting: Setting) -> None:
    setting.lost_lock = True
    with pytest.raises(LockLostError):
        setting.look(0, LOST_AFTER_S)
    assert setting.server.ended == 0


def test_member_that_starts_is_not_asked_for_a_while(setting: Setting) -> None:
    setting.server.state = MemberStart()
    assert not setting.start.is_starting()
    setting.server.state = MemberStart(starting=True)
    assert setting.start.is_starting()
    setting.clock.time += GRACE_PERIOD_S - 0.1
    assert setting.start.is_starting()
    setting.clock.time += 0.1
    assert not setting.start.is_starting()

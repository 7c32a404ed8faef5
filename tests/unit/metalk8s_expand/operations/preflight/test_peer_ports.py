"""Existing members connect while the hosts listen. An unresponsive one does not block the others."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from typing import Any

import mock
import pytest

from metalk8s_expand.operations.preflight import peer_ports
from metalk8s_expand.operations.preflight.peer_ports import PeerConnectivity, connect_from_members
from metalk8s_expand.platform.errors import UnreachableError
from tests.fakes.clock import FakeClock
from tests.fakes.minions import FakeMinions

NOW = 1000.0


def connect(
    peers: FakeMinions | None,
    members: Sequence[str] = ("a",),
    addresses: Sequence[str] = ("192.0.2.1",),
) -> PeerConnectivity:
    return connect_from_members(peers, members, addresses, 12.0, FakeClock())()


def test_every_member_tries_both_ports_of_every_new_member() -> None:
    peers = FakeMinions()
    connect(peers, ["cp-0", "cp-9"], ["192.0.2.1", "fd00::2"])
    targets = [["192.0.2.1", 2379], ["192.0.2.1", 2380], ["fd00::2", 2379], ["fd00::2", 2380]]
    assert peers.asked == [(["cp-0", "cp-9"], "metalk8s_expand_host.connect", [targets, 12.0])]


def test_results_are_given_by_host_and_port() -> None:
    returned = {
        "192.0.2.1:2379": "",
        "192.0.2.1:2380": "no answer",
        "192.0.2.2:2379": "",
        "192.0.2.2:2380": "",
        "[fd00::2]:2379": "",
        "[fd00::2]:2380": "connection refused",
    }
    connectivity = connect(
        FakeMinions({"cp-0": returned}), ["cp-0"], ["192.0.2.1", "192.0.2.2", "fd00::2"]
    )
    expected = {"cp-0": {2379: "", 2380: "connection refused"}}
    assert connectivity.get_results("fd00::2", NOW, NOW + 10) == expected
    assert connectivity.get_results("192.0.2.1", NOW, NOW + 10) == {
        "cp-0": {2379: "", 2380: "no answer"}
    }
    assert connectivity.get_results("192.0.2.2", NOW, NOW + 10) == {"cp-0": {2379: "", 2380: ""}}
    assert connectivity.get_results("192.0.2.3", NOW, NOW + 10) == {"cp-0": {}}


@pytest.mark.parametrize(
    ("listen_start", "listen_end", "counts"),
    [
        (0, 10, True),
        (9, 19, True),
        (10.5, 20.5, False),
        (30, 40, False),
        (-9, 1, False),
        (-8, 2, True),
    ],
)
def test_failure_counts_if_members_tried_while_host_listened(
    listen_start: float, listen_end: float, counts: bool
) -> None:
    connectivity = PeerConnectivity(
        {"a": {"192.0.2.1:2379": "", "192.0.2.1:2380": "connection refused"}}, NOW, NOW + 12
    )
    failed = {2380: "connection refused"} if counts else {}
    assert connectivity.get_results("192.0.2.1", NOW + listen_start, NOW + listen_end) == {
        "a": {2379: "", **failed}
    }


def test_late_job_counts_from_its_latest_possible_start() -> None:
    class Slow(FakeMinions):
        def run_job(self, *arguments: Any) -> dict[str, Any]:
            clock.sleep(20)
            return {}

    clock = FakeClock()
    connectivity = connect_from_members(Slow(), ["a"], ["192.0.2.1"], 12.0, clock)()
    assert (connectivity.started_at, connectivity.finished_at) == (NOW + 8, NOW + 12)


@pytest.mark.parametrize(
    "returned", ["Minion did not return.", "'x' is not available.", False, None, ["a"]]
)
def test_malformed_return_is_ignored(returned: Any) -> None:
    good = {"192.0.2.1:2379": ""}
    assert connect(FakeMinions({"a": returned, "b": good}), ["a", "b"]).results == {"b": good}


@pytest.mark.parametrize("error", [UnreachableError("no master"), RuntimeError("a defect")])
def test_failed_job_makes_result_unknown(
    error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING):
        assert connect(FakeMinions(limit=0, error=error)).results == {}
    assert str(error) in caplog.text


def test_empty_list_of_members_sends_no_job() -> None:
    peers = FakeMinions()
    assert connect(peers, []) == connect(peers, addresses=[]) == connect(None) == PeerConnectivity()
    assert peers.asked == []


def test_job_that_hangs_is_abandoned() -> None:
    class Hanging(FakeMinions):
        def run_job(self, *arguments: Any) -> dict[str, Any]:
            released.wait(30)
            return {"a": {"192.0.2.1:2379": ""}}

    released = threading.Event()
    with mock.patch.object(peer_ports, "JOB_GRACE_PERIOD_S", 0.1):
        assert (
            connect_from_members(Hanging(), ["a"], ["192.0.2.1"], 0.1, FakeClock())()
            == PeerConnectivity()
        )
        released.set()

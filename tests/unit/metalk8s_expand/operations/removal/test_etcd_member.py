"""Test removing a member when etcd rejects requests, loses responses, or has it as leader."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import mock
import pytest

from metalk8s_expand.operations.removal import etcd_steps
from metalk8s_expand.platform.errors import QuorumError, UnreachableError
from metalk8s_expand.runs.locking.rules import LockLostError
from metalk8s_expand.runs.output.lines import NOTHING_TO_DO
from tests.fakes.clock import FakeClock
from tests.fakes.etcd_members import FakeEtcd, voter
from tests.fakes.removal import removal_of, run_step


@pytest.fixture
def etcd(clock: FakeClock) -> FakeEtcd:
    return FakeEtcd(voter(1), voter(2), voter(3), clock=clock)


def moved(etcd: FakeEtcd) -> bool:
    return run_step(etcd_steps.transfer_leadership, removal_of(etcd, "m1")) != NOTHING_TO_DO


def removed(etcd: FakeEtcd) -> bool:
    etcd.led_by = 2
    return run_step(etcd_steps.remove_member, removal_of(etcd, "m1")) != NOTHING_TO_DO


def test_most_current_voter_becomes_leader(etcd: FakeEtcd) -> None:
    etcd.listed[3] = voter(3, raft_index=6000)
    assert moved(etcd)
    assert (etcd.led_by, etcd.changed) == (3, ["move 3"])
    assert not moved(etcd)


def test_unhealthy_voter_never_becomes_leader(etcd: FakeEtcd) -> None:
    etcd.listed[3] = voter(3, False, raft_index=6000)
    moved(etcd)
    assert etcd.led_by == 2


def test_leadership_without_candidate_is_refused(etcd: FakeEtcd) -> None:
    etcd.listed = {1: voter(1), 2: voter(2, False)}
    with pytest.raises(QuorumError, match="no remaining voter is healthy"):
        moved(etcd)


def test_missing_leader_is_awaited(etcd: FakeEtcd) -> None:
    etcd.led_by = 9
    with pytest.raises(QuorumError, match="etcd has no leader"):
        moved(etcd)


def test_lost_response_of_transfer_is_read_again(etcd: FakeEtcd) -> None:
    etcd.lost_replies = ["move"]
    assert moved(etcd)
    assert etcd.changed == ["move 2"]


def test_member_is_removed_once(etcd: FakeEtcd) -> None:
    assert removed(etcd)
    assert etcd.changed == ["remove 1"]
    assert not removed(etcd)


def test_lost_response_of_removal_is_read_again(etcd: FakeEtcd) -> None:
    etcd.lost_replies = ["remove"]
    assert removed(etcd)
    assert etcd.changed == ["remove 1"]


def test_removal_is_confirmed_even_if_the_lock_is_then_lost(etcd: FakeEtcd) -> None:
    def check_lock() -> None:
        if etcd.changed:
            raise LockLostError("lost")

    etcd.led_by = 2
    assert run_step(etcd_steps.remove_member, removal_of(etcd, "m1", check_lock)) != NOTHING_TO_DO
    assert etcd.changed == ["remove 1"]


def test_member_that_keeps_leading_fails_its_removal(etcd: FakeEtcd) -> None:
    with mock.patch.object(etcd, "move_leader"), pytest.raises(QuorumError) as raised:
        run_step(etcd_steps.remove_member, removal_of(etcd, "m1"))
    assert (raised.value.code, etcd.changed) == ("member-removal-failed", [])


def test_guard_refuses_removal(etcd: FakeEtcd) -> None:
    etcd.listed[3] = voter(3, False)
    with pytest.raises(QuorumError, match="would have 2 voters"):
        removed(etcd)
    assert etcd.changed == []


@pytest.mark.parametrize("changed", [moved, removed])
def test_transient_failure_is_retried(
    etcd: FakeEtcd, clock: FakeClock, changed: Callable[[FakeEtcd], bool]
) -> None:
    etcd.down_until = clock.time + 10
    assert changed(etcd)


def test_dead_member_is_removed_while_others_are_healthy(etcd: FakeEtcd) -> None:
    etcd.listed[1] = replace(voter(1), healthy=None, error="no answer")
    assert removed(etcd)


@pytest.mark.parametrize("step", [etcd_steps.transfer_leadership, etcd_steps.remove_member])
def test_run_that_lost_the_lock_changes_nothing(etcd: FakeEtcd, step: Any) -> None:
    def lost() -> None:
        raise LockLostError("lost")

    with pytest.raises(LockLostError):
        run_step(step, removal_of(etcd, "m1", lost))
    assert etcd.changed == []


def test_unresponsive_etcd_is_an_error(etcd: FakeEtcd, clock: FakeClock) -> None:
    etcd.down_until = clock.time + 1000
    with pytest.raises((QuorumError, UnreachableError)):
        removed(etcd)

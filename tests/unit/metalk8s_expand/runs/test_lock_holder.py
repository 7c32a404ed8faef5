"""Tests of Lease requests and of the description of a lease holder."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import mock
import pytest

from metalk8s_expand.platform.kubernetes.client import LeaseClient
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from metalk8s_expand.runs.locking.holder import (
    choose_run_id,
    describe_this_process,
    format_run_id,
    has_ended,
)
from metalk8s_expand.runs.locking.rules import Lease, LeaseHolder, build_acquired

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"


class Recorded:
    """A fake API that records its requests."""

    def __init__(self) -> None:
        self.requests: list[tuple[Any, ...]] = []

    def request(
        self, method: str, path: str, body: Mapping[str, Any] | None = None
    ) -> dict[str, Any] | None:
        self.requests.append((method, path, body))
        return None if body is None else dict(body)


def test_leases_sends_get_post_and_put() -> None:
    api = Recorded()
    leases = LeaseClient(api)  # type: ignore[arg-type]
    assert leases.get() is None
    assert leases.create({"a": 1}) == {"a": 1}
    assert leases.update({"a": 2}) == {"a": 2}
    one = f"{LEASES}/metalk8s-expand"
    assert api.requests == [("GET", one, None), ("POST", LEASES, {"a": 1}), ("PUT", one, {"a": 2})]


def test_claims_have_different_identities(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SUDO_USER", raising=False)
    first, second = describe_this_process("r1", "expand"), describe_this_process("r1", "expand")
    assert first.identity != second.identity
    assert first.identity.startswith(f"{first.host}_{os.getpid()}_")
    assert (first.run, first.command, first.host) == ("r1", "expand", os.uname().nodename)


def test_claim_names_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_USER", "alice")
    assert describe_this_process("r", "d").user.endswith(" (sudo by alice)")
    monkeypatch.delenv("SUDO_USER")
    with mock.patch.object(os, "getuid", return_value=4000000):
        assert describe_this_process("r", "d").user == "4000000", "a container knows no name for it"


def test_stamp_has_microtime_format_of_api() -> None:
    assert format_micro_time(1577836800.25) == "2020-01-01T00:00:00.250000Z"


class TestProcessEnd:
    def test_own_process_has_not_ended(self) -> None:
        assert not has_ended(describe_this_process("r", "d").process)

    def test_reused_pid_is_other_process(self) -> None:
        assert has_ended(describe_this_process("r", "d").process + "0")

    @pytest.mark.parametrize("place", [("another boot", None), (None, "1")])
    def test_process_on_other_host_or_in_other_namespace_has_not_ended(
        self, place: tuple[str | None, str | None]
    ) -> None:
        here = describe_this_process("r", "d").process.split("/")
        there = [other or own for own, other in zip(here, place, strict=False)]
        assert not has_ended("/".join([*there, "999999999", "1"]))

    @pytest.mark.parametrize("text", ["", "nonsense", "a/b/c", "a/b/c/d", "a/b/c/d/e"])
    def test_nonsense_has_not_ended(self, text: str) -> None:
        assert not has_ended(text)


def test_runs_that_start_in_one_second_have_increasing_ids() -> None:
    now, ids = 1.7e9, []
    stored: Lease | None = None
    for start_time in (now, now, now + 0.9, now + 60, now - 5):
        ids.append(choose_run_id(stored, start_time))
        claim = LeaseHolder(f"b{len(ids)}", "b", "root", ids[-1], "expand")
        stored = Lease.from_stored(build_acquired(stored, claim, "t", start_time, 60))
    assert ids == sorted(set(ids))
    assert choose_run_id(stored, now + 1e6) == format_run_id(now + 1e6)
    assert choose_run_id(stored, now - 1e6) == format_run_id(now - 1e6), "a clock was wrong"

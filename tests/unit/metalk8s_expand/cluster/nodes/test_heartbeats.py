"""Test reading the kubelets' Leases, and waiting for their renewal."""

from __future__ import annotations

from typing import Any

import mock
import pytest

from metalk8s_expand.cluster.nodes.heartbeats import (
    LARGE_CLUSTER_NODES,
    LEASES_PATH,
    RENEWAL_TIMEOUT_S,
    find_unresponsive_kubelets,
    read_heartbeats,
    watch_heartbeats,
    watch_kubelet,
)
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.api import FORBIDDEN
from metalk8s_expand.platform.kubernetes.objects import format_micro_time
from tests.fakes.clock import FakeClock
from tests.fakes.kube import FakeKube
from tests.fakes.nodes import infra

RENEWED = "2026-11-29T02:40:08.250000Z"
OLD, NEW = "1970-01-01T00:00:01.000000Z", "1970-01-01T00:00:31.000000Z"


def cluster(*dead: str) -> FakeKube:
    """Return two Ready nodes; the kubelets of the dead ones do not renew an old Lease."""
    kube = FakeKube(infra("a"), infra("b"))
    kube.dead_kubelets.update(dead)
    for name in dead:
        kube.put_lease(name, OLD)
    return kube


def test_any_change_is_a_renewal_even_if_the_clock_was_set_back() -> None:
    kube = cluster("b")
    watch = watch_heartbeats(kube)
    assert watch.find_problems("a") == []
    assert [each.code for each in watch.find_problems("b")] == ["kubelet-lease-stale"]
    kube.put_lease("b", "2020-01-01T00:00:00.000000Z")
    assert watch.find_problems("b") == []


def test_lease_that_appears_is_a_renewal() -> None:
    kube = cluster()
    kube.dead_kubelets.add("b")
    watch = watch_heartbeats(kube)
    assert "no Lease" in str(watch.find_problems("b")[0])
    kube.put_lease("b", NEW)
    assert watch.find_problems("b") == []


def test_watch_of_one_kubelet_accepts_a_saved_baseline() -> None:
    kube = cluster("a", "b")
    assert watch_kubelet(kube, "b").find_problems("b") != []
    assert watch_kubelet(kube, "b", OLD).find_problems("b") != []
    assert watch_kubelet(kube, "b", NEW).find_problems("b") == []
    assert watch_kubelet(kube, "b", "").find_problems("b") == [], "it had no Lease before"


def test_silence_of_the_api_is_no_renewal(clock: FakeClock) -> None:
    kube = cluster("b")

    def down(request: str) -> None:
        if request.endswith("/b"):
            raise UnreachableError("the API does not answer")

    kube.fail = down
    assert list(find_unresponsive_kubelets(kube, ["a", "b"], clock)) == ["b"]


@pytest.mark.parametrize(
    ("age", "other_age", "is_late"),
    [
        pytest.param(15, 0, False, id="recent"),
        pytest.param(16, 0, True, id="missed a renewal"),
        pytest.param(16, 16, True, id="all kubelets are dead"),
        pytest.param(-1, 0, False, id="rounded"),
        pytest.param(-5, 0, True, id="stored by a fast server"),
        pytest.param(0, -20, True, id="trails the others on a fast server"),
    ],
)
@pytest.mark.parametrize("renewed", ["2000-01-01T00:00:00.000000Z", "2100-01-01T00:00:00.000000Z"])
def test_only_a_kubelet_that_is_late_by_the_servers_clocks_costs_a_wait(
    clock: FakeClock, renewed: str, age: int, other_age: int, is_late: bool
) -> None:
    kube, started = FakeKube(clock=clock), clock.now()
    kube.put_lease("a", renewed, format_micro_time(started - age))
    kube.put_lease("other", renewed, format_micro_time(started - other_age))
    assert list(find_unresponsive_kubelets(kube, ["a"], clock)) == ["a"] * is_late
    assert clock.now() - started == RENEWAL_TIMEOUT_S * is_late


@pytest.mark.parametrize("missing", ["Lease", "managedFields", "valid time", "Date"])
def test_unknown_age_needs_a_renewal(clock: FakeClock, missing: str) -> None:
    kube = FakeKube(clock=clock)
    if missing != "Lease":
        kube.put_lease("a", format_micro_time(clock.now()))
    if missing == "valid time":
        kube.put_lease("a", NEW, "0000-01-01T00:00:00Z")
    if missing == "managedFields":
        del kube.objects[LEASES_PATH]["a"]["metadata"]["managedFields"]
    with mock.patch.object(kube, "read_server_time", lambda: clock.now() * (missing != "Date")):
        assert list(find_unresponsive_kubelets(kube, ["a"], clock)) == ["a"]


def test_overdue_kubelet_in_large_cluster_is_polled_without_listing(clock: FakeClock) -> None:
    kube = cluster("b")
    names = [f"w-{number}" for number in range(LARGE_CLUSTER_NODES)]
    for name in names:
        kube.put_lease(name, format_micro_time(kube.clock.now()))
    asked: list[str] = []
    kube.fail = asked.append
    assert list(find_unresponsive_kubelets(kube, [*names, "b"], clock)) == ["b"]
    assert (asked.count(f"GET {LEASES_PATH}"), set(asked[1:])) == (1, {f"GET {LEASES_PATH}/b"})


def test_renewals_are_read_by_node() -> None:
    kube = FakeKube()
    kube.put_lease("w-1", RENEWED)
    beats = read_heartbeats(kube)
    assert beats["w-1"].renewed == RENEWED
    assert beats["w-1"].duration == 40.0
    assert read_heartbeats(kube, ["w-1"]) == {"w-1": beats["w-1"]}
    assert read_heartbeats(kube, ["w-9"]) == {}


@pytest.mark.parametrize("spec", [{}, None, {"renewTime": None}])
def test_lease_without_renewal_is_no_heartbeat(spec: Any) -> None:
    kube = FakeKube()
    kube.put(LEASES_PATH, {"metadata": {"name": "w-1"}, "spec": spec})
    assert read_heartbeats(kube) == read_heartbeats(kube, ["w-1"]) == {}


@pytest.mark.parametrize("cause", [FORBIDDEN, None])
def test_failed_request_keeps_its_cause_and_hint(cause: str | None) -> None:
    def refuse(request: str) -> None:
        raise UnreachableError("leases is forbidden", cause=cause, hint="grant it")

    kube = FakeKube()
    kube.fail = refuse
    for ask in (
        lambda: read_heartbeats(kube),
        lambda: read_heartbeats(kube, ["w-1"]),
    ):
        with pytest.raises(UnreachableError, match="leases is forbidden") as error:
            ask()
        assert (error.value.cause, str(error.value.hint)) == (cause, "grant it")

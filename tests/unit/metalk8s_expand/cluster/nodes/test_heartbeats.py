"""Test reading the kubelets' Leases, and waiting for their renewal."""

from __future__ import annotations

from typing import Any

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
from tests.fakes.clock import FakeClock
from tests.fakes.kube import FakeKube
from tests.fakes.nodes import infra

RENEWED = "2026-11-29T02:40:08.250000Z"
OLD, NEW = "2026-11-29T02:40:00.000000Z", "2026-11-29T02:40:30.000000Z"


def cluster(*dead: str) -> FakeKube:
    """Return two Ready nodes; the kubelets of the dead ones do not renew an old Lease."""
    kube = FakeKube(infra("a"), infra("b"))
    kube.dead_kubelets.update(dead)
    for name in dead:
        kube.put_lease(name, OLD)
    return kube


def test_watch_reports_kubelets_without_a_renewal(clock: FakeClock) -> None:
    kube = cluster("b")
    watch = watch_heartbeats(kube)
    assert watch.find_problems("a") == []
    assert "last at " + OLD in str(watch.find_problems("b")[0])
    started = clock.now()
    assert list(watch.wait(["a", "b"], clock)) == ["b"]
    assert clock.now() == started + RENEWAL_TIMEOUT_S
    assert watch.wait(["a"], clock) == {}
    assert clock.now() == started + RENEWAL_TIMEOUT_S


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
    watch = watch_heartbeats(kube)

    def down(request: str) -> None:
        raise UnreachableError("the API does not answer")

    kube.fail = down
    assert list(watch.wait(["a"], clock)) == ["a"]


def test_only_late_kubelets_cost_a_wait(clock: FakeClock) -> None:
    kube = cluster("b")
    kube.put_lease("a", NEW)
    kube.dead_kubelets.add("a")
    started = clock.now()
    assert find_unresponsive_kubelets(kube, ["a"], clock) == {}
    assert clock.now() == started
    assert list(find_unresponsive_kubelets(kube, ["a", "b"], clock)) == ["b"]
    assert clock.now() == started + RENEWAL_TIMEOUT_S


def test_overdue_kubelet_in_large_cluster_is_polled_without_listing(clock: FakeClock) -> None:
    kube = cluster("b")
    names = [f"w-{number}" for number in range(LARGE_CLUSTER_NODES)]
    for name in names:
        kube.put_lease(name, NEW)
    asked: list[str] = []
    kube.fail = asked.append
    assert list(find_unresponsive_kubelets(kube, [*names, "b"], clock)) == ["b"]
    assert (asked.count(f"GET {LEASES_PATH}"), set(asked[1:])) == (1, {f"GET {LEASES_PATH}/b"})


def test_renewals_are_read_by_node() -> None:
    kube = FakeKube()
    kube.put_lease("w-1", RENEWED)
    kube.put_lease("w-2", "2026-11-29T02:40:10.000000Z")
    beats = read_heartbeats(kube)
    assert beats["w-1"].renewed == RENEWED
    assert beats["w-2"].seconds - beats["w-1"].seconds == 1.75
    assert beats["w-1"].duration == 40.0
    assert read_heartbeats(kube, ["w-1"]) == {"w-1": beats["w-1"]}
    assert read_heartbeats(kube, ["w-9"]) == {}


@pytest.mark.parametrize("spec", [{}, None, {"renewTime": None}, {"renewTime": "soon"}])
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

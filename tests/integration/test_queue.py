"""Test the request queue with a real API server: concurrent writers lose no requests."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from metalk8s_expand.operations.queue.rules import CONFIG_MAP_NAME, NAMESPACE
from metalk8s_expand.operations.queue.store import change_requests, read_requests, store_request
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube
from tests.integration.apiserver import ApiServer
from tests.timing import eventually

CROWD = 20
PATH = f"/api/v1/namespaces/{NAMESPACE}/configmaps/{CONFIG_MAP_NAME}"


@pytest.fixture
def kube(server: ApiServer) -> Iterator[Kube]:
    """Return an administrator's client; the queue does not exist before the test."""
    client = Kube.from_kubeconfig(str(server.admin))
    eventually("the namespace is there", lambda: client.get(f"/api/v1/namespaces/{NAMESPACE}"))
    client.request("DELETE", PATH)
    yield client
    client.request("DELETE", PATH)


def at_once(server: ApiServer, names: list[str]) -> list[bool]:
    """Request all nodes at once, each over its own connection."""
    barrier = Barrier(len(names))

    def ask(name: str) -> bool:
        kube = Kube.from_kubeconfig(str(server.admin))
        barrier.wait(60)
        return store_request(kube, name, clock=Clock())

    with ThreadPoolExecutor(len(names)) as pool:
        return list(pool.map(ask, names))


def test_concurrent_requests_for_different_nodes_are_kept(server: ApiServer, kube: Kube) -> None:
    names = [f"worker-{number}" for number in range(CROWD)]
    assert at_once(server, names) == [True] * CROWD
    assert set(read_requests(kube)) == set(names)


def test_concurrent_requests_for_same_node_are_stored_once(server: ApiServer, kube: Kube) -> None:
    assert at_once(server, ["worker-1"] * CROWD).count(True) == 1
    stored = kube.config_map(NAMESPACE, CONFIG_MAP_NAME)
    assert stored is not None and list(stored["data"]) == ["worker-1"]


def test_request_added_during_removals_is_kept(server: ApiServer, kube: Kube) -> None:
    old = [f"old-{number}" for number in range(CROWD)]
    for name in old:
        store_request(kube, name, clock=Clock())

    def remove(name: str) -> None:
        change_requests(
            Kube.from_kubeconfig(str(server.admin)),
            lambda requests: {key: requests[key] for key in requests if key != name},
            Clock(),
        )

    with ThreadPoolExecutor(CROWD) as pool:
        removals = [pool.submit(remove, name) for name in old]
        stored = at_once(server, [f"new-{number}" for number in range(CROWD // 2)])
        for removal in removals:
            removal.result(60)
    assert stored == [True] * (CROWD // 2)
    assert set(read_requests(kube)) == {f"new-{number}" for number in range(CROWD // 2)}


def test_emptied_queue_accepts_request(kube: Kube) -> None:
    store_request(kube, "worker-1", clock=Clock())
    change_requests(kube, lambda requests: {}, Clock())
    assert read_requests(kube) == {}
    assert store_request(kube, "worker-1", clock=Clock()) is True

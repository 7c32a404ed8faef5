"""Store requests to add nodes in a ConfigMap."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any

from metalk8s_expand.clients.clock import Clock, retry_on_conflict
from metalk8s_expand.clients.kubernetes.client import Kube, store_config_map
from metalk8s_expand.config.settings import Settings
from metalk8s_expand.expansion.queue.rules import (
    NAME,
    NAMESPACE,
    Request,
    add_request,
    build_rejection,
    parse_node_name,
    parse_request,
    serialize_requests,
)

Requests = Mapping[str, Request]

# API servers restart during an expansion. With a longer limit, all of the reactor's few threads
# would wait here.
PATIENCE_S = 30.0
PAUSE_S = 0.2


def read_requests(kube: Kube) -> dict[str, Request]:
    """Return all requests, the oldest first."""
    return _parsed(kube.config_map(NAMESPACE, NAME))


def change_requests(
    kube: Kube, alter: Callable[[Requests], Requests], clock: Clock
) -> dict[str, Request]:
    """Replace the requests with the result of ``alter`` and return it; write only a difference.

    Raises ConflictError or UnreachableError if that fails for half a minute. ``alter`` may be
    called many times: if the answer to a write was lost, ``change`` reads the requests again and
    repeats the write if it is missing.
    """

    def attempt() -> dict[str, Request]:
        config_map = kube.config_map(NAMESPACE, NAME)
        before = _parsed(config_map)
        after = dict(alter(before))
        if after != before:
            store_config_map(kube, NAMESPACE, NAME, serialize_requests(after), config_map)
        return after

    # The pauses are random, so that writers that conflicted do not conflict again.
    return retry_on_conflict(attempt, PATIENCE_S, lambda: PAUSE_S * random.uniform(0.1, 1.9), clock)


def store_request(kube: Kube, node: str, retry: bool = False, *, clock: Clock) -> bool:
    """Store the request for a node and return whether that changed anything."""
    before: Requests = {}

    def alter(requests: Requests) -> Requests:
        nonlocal before
        before = requests
        return add_request(requests, node, clock.now(), retry)

    return change_requests(kube, alter, clock) != before


def _parsed(config_map: Mapping[str, Any] | None) -> dict[str, Request]:
    data = (config_map or {}).get("data") or {}
    requests = [parse_request(node, str(stored)) for node, stored in data.items()]
    return {
        request.node: request
        for request in sorted(requests, key=lambda request: (request.since, request.node))
    }


def submit_request(
    kube: Kube, declared: Callable[[], Settings], node: object, retry: bool, clock: Clock
) -> dict[str, Any]:
    """Store the request for one declared node.

    SettingsError for any other value; the queue stores nothing of it.
    """
    name = parse_node_name(node)
    # Only the first of many equal events renders the pillar.
    if name not in read_requests(kube) and name not in declared().nodes:
        raise build_rejection(name, "the pillar does not declare it")
    return {"node": name, "changed": store_request(kube, name, retry, clock=clock)}


def list_requests(kube: Kube) -> list[dict[str, Any]]:
    """Return the requests for ``status``, the oldest first."""
    return [stored.as_dict() for stored in read_requests(kube).values()]

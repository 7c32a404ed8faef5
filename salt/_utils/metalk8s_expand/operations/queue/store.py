"""Store requests to add nodes in a ConfigMap."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Mapping
from typing import Any

from metalk8s_expand.cluster.config.settings import Settings
from metalk8s_expand.operations.queue import rules
from metalk8s_expand.operations.queue.rules import CONFIG_MAP_NAME, NAMESPACE, Request
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import (
    Kube,
    TimeLimit,
    retry_on_conflict,
    store_config_map,
)

Requests = Mapping[str, Request]

# Writes are retried because API servers restart during an expansion. A longer timeout would tie up
# all of the reactor's few threads.
WRITE_TIMEOUT_S = 30.0
MEAN_RETRY_DELAY_S = 0.2


def read_requests(kube: Kube) -> dict[str, Request]:
    """Return all queued requests, by node name and oldest first."""
    return _parse_config_map(kube.config_map(NAMESPACE, CONFIG_MAP_NAME))


def change_requests(
    kube: Kube, update: Callable[[Requests], Requests], clock: Clock
) -> dict[str, Request]:
    """Apply ``update`` to the stored requests, write the result if it differs, and return it.

    ``update`` may be called several times: after a conflict or a lost response, the requests are
    read again. Raises ConflictError or UnreachableError after ``WRITE_TIMEOUT_S``.
    """

    def attempt() -> dict[str, Request]:
        config_map = kube.config_map(NAMESPACE, CONFIG_MAP_NAME)
        before = _parse_config_map(config_map)
        after = dict(update(before))
        if after != before:
            data = rules.serialize_requests(after)
            store_config_map(kube, NAMESPACE, CONFIG_MAP_NAME, data, config_map)
        return after

    return retry_on_conflict(attempt, TimeLimit(WRITE_TIMEOUT_S, clock, _choose_retry_delay))


def store_request(kube: Kube, node: str, retry: bool = False, *, clock: Clock) -> bool:
    """Store the request for a node, and return whether that changed the queue."""
    before: Requests = {}

    def update(requests: Requests) -> Requests:
        nonlocal before
        before = requests
        return rules.add_request(requests, node, clock.now(), retry)

    return change_requests(kube, update, clock) != before


def submit_request(
    kube: Kube, load_settings: Callable[[], Settings], node: object, retry: bool, clock: Clock
) -> dict[str, object]:
    """Raise SettingsError if the name from an event is neither queued nor declared."""
    name = rules.parse_node_name(node)
    # Check the queue first, so that duplicate events do not each render the pillar.
    if name not in read_requests(kube) and name not in load_settings().nodes:
        raise rules.build_rejection(name, "the declaration does not list it")
    return {"node": name, "changed": store_request(kube, name, retry, clock=clock)}


def has_request(kube: Kube, node: str) -> bool:
    config_map = kube.config_map(NAMESPACE, CONFIG_MAP_NAME) or {}
    return node in (config_map.get("data") or {})


def delete_requests(kube: Kube, names: Collection[str], clock: Clock) -> None:
    """Delete these nodes' requests, without losing one that arrives for another node meanwhile."""

    def delete(requests: Requests) -> Requests:
        return {name: request for name, request in requests.items() if name not in names}

    if names:
        change_requests(kube, delete, clock)


def _parse_config_map(config_map: Mapping[str, Any] | None) -> dict[str, Request]:
    entries = (config_map or {}).get("data") or {}
    requests = [rules.parse_request(node, str(entry)) for node, entry in entries.items()]
    requests.sort(key=lambda request: (request.since, request.node))
    return {request.node: request for request in requests}


def _choose_retry_delay() -> float:
    # The jitter keeps writers that have just conflicted from conflicting again.
    return MEAN_RETRY_DELAY_S * random.uniform(0.1, 1.9)

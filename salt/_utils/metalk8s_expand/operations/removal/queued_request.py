"""Find and delete the queued request that would add a removed node again."""

from __future__ import annotations

from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.kubernetes.client import Kube, store_config_map
from metalk8s_expand.platform.kubernetes.conflicts import TimeLimit, retry_on_conflict
from metalk8s_expand.runs.queue_location import CONFIG_MAP_NAME, NAMESPACE

WRITE_TIMEOUT_S = 30.0
RETRY_DELAY_S = 0.2


def has_request(kube: Kube, node: str) -> bool:
    config_map = kube.config_map(NAMESPACE, CONFIG_MAP_NAME) or {}
    return node in (config_map.get("data") or {})


def delete_request(kube: Kube, node: str, clock: Clock) -> None:
    """Delete the node's request, without losing one that arrives for another node meanwhile."""

    def attempt() -> None:
        config_map = kube.config_map(NAMESPACE, CONFIG_MAP_NAME) or {}
        entries = dict(config_map.get("data") or {})
        if entries.pop(node, None) is not None:
            store_config_map(kube, NAMESPACE, CONFIG_MAP_NAME, entries, config_map)

    retry_on_conflict(attempt, TimeLimit(WRITE_TIMEOUT_S, clock, pause=RETRY_DELAY_S))

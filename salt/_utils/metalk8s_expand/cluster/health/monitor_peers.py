"""Read and edit the peers of node-problem-detector, which 133.0.12 to 133.0.14 list in a ConfigMap.

A node that reaches fewer than half of them is reported as isolated, and since 133.0.13 tainted.
MetalK8s's SLS lists every Node, so it cannot take one out before its host is wiped. A removal
therefore turns their lines into comments, and runs that SLS at its end.
"""

from __future__ import annotations

from collections.abc import Collection

from metalk8s_expand.cluster.health import pod_network
from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.platform.kubernetes.api import JsonObject
from metalk8s_expand.platform.kubernetes.client import Kube, explain_forbidden
from metalk8s_expand.platform.kubernetes.objects import get_name
from metalk8s_expand.platform.sanitize import sanitize

CONFIG_MAP = "npd-wp-peers"
# Identifies its update in a plan's ``pending_work``.
UPDATE_KIND = "update-problem-detector"
# The detector skips such a line. The next removal finds it, even if this one is killed.
WITHDRAWN_PREFIX = "#leaving "
# A kubelet refreshes a mounted ConfigMap once a minute, with a jitter of up to half of that.
PROPAGATION_S = 90.0


def find_stale_entries(kube: Kube) -> list[str] | None:
    """Return the peers that have no Node, or that a removal has withdrawn. None without a list."""
    lines = _list_lines(_read(kube))
    if not lines:
        return None
    existing = {get_name(node) for node in kube.nodes()}
    return [
        sanitize(name)
        for line in lines
        if (name := _parse_name(line))
        if name not in existing or line.startswith(WITHDRAWN_PREFIX)
    ]


def would_isolate_others(kube: Kube, leaving: Collection[str]) -> bool:
    """Return whether the other nodes would reach too few peers once these have stopped.

    Withdrawn peers count, because a kubelet may still have the earlier list.
    """
    peers = set(filter(None, map(_parse_name, _list_lines(_read(kube)))))
    if peers.isdisjoint(leaving):
        return False
    ready = health.list_ready_names(kube.nodes())
    # No node is its own peer.
    reachable = len(peers.intersection(ready).difference(leaving)) - 1
    return 2 * reachable < len(peers) - 1


def withdraw(kube: Kube, leaving: Collection[str]) -> None:
    config_map = _read(kube)
    if config_map is None:
        return
    lines = [
        WITHDRAWN_PREFIX + line.removeprefix(WITHDRAWN_PREFIX)
        if _parse_name(line) in leaving
        else line
        for line in _list_lines(config_map)
    ]
    if lines != _list_lines(config_map):
        edited = {**config_map, "data": {**config_map["data"], "peers": "".join(lines)}}
        explain_forbidden(
            "change the peers of node-problem-detector",
            lambda: kube.replace_config_map(pod_network.MONITOR_NAMESPACE, CONFIG_MAP, edited),
        )


def _read(kube: Kube) -> JsonObject | None:
    return explain_forbidden(
        "read the peers of node-problem-detector",
        lambda: kube.config_map(pod_network.MONITOR_NAMESPACE, CONFIG_MAP),
    )


def _list_lines(config_map: JsonObject | None) -> list[str]:
    text: str = ((config_map or {}).get("data") or {}).get("peers", "")
    return text.splitlines(keepends=True)


def _parse_name(line: str) -> str:
    entry, _, _comment = line.removeprefix(WITHDRAWN_PREFIX).partition("#")
    return next(iter(entry.split()), "")

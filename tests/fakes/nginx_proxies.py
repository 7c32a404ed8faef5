"""What minions return about MetalK8s's API proxy."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from metalk8s_expand.platform.remote import nginx_proxy

RELOADED = {"outcome": nginx_proxy.RELOADED, "cause": ""}
NEEDS_RESTART = {"outcome": nginx_proxy.NEEDS_RESTART, "cause": "it has 0 running containers"}


def describe_proxy(addresses: Iterable[str], can_reload: bool = True) -> dict[str, Any]:
    servers = [f"{address}:6443" for address in addresses]
    return {
        "servers": servers,
        "servers_on_disk": servers,
        "obstacle": "" if can_reload else NEEDS_RESTART["cause"],
        "stale_container": "",
    }

"""Responses of ``platform/remote/reset_host.py`` to an inspection."""

from __future__ import annotations

from typing import Any

# A running control-plane node.
LIVES: dict[str, Any] = {
    "machine_id": "m", "names": ["cp-1"], "master_key": "key", "authority": False, "api_server": True,
    "services": ["kubelet"], "traces": ["/etc/kubernetes"], "containers": 4,
    "servers": [], "identity": "hash", "salt_ssh": [], "kept": [],
}  # fmt: skip

# The same machine after a reset.
BLANK = {
    **LIVES,
    "names": [],
    "master_key": "",
    "api_server": False,
    "services": [],
    "traces": [],
    "containers": 0,
}

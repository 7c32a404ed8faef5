"""Read the backends of this host's API server proxy."""

from __future__ import annotations

import re
from pathlib import Path

CONFIGURATION = "/etc/metalk8s/apiserver-proxy.cfg"
_SERVER = re.compile(r"^\s*server (\S+) (\S+)\s*$", re.MULTILINE)


def read_servers(path: str = CONFIGURATION) -> dict[str, str]:
    """Return ``address:port`` of each API server by node name, or nothing if there is no proxy."""
    try:
        text = Path(path).read_text(encoding="utf-8")
    except OSError:
        return {}
    return dict(_SERVER.findall(text))

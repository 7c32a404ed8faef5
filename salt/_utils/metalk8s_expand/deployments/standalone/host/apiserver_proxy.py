"""Read the backends of this host's API proxy."""

from __future__ import annotations

import re
from pathlib import Path

CONFIGURATION = "/etc/metalk8s/apiserver-proxy.cfg"
_SERVER = re.compile(r"^\s*server (\S+) (\S+)", re.MULTILINE)


def read_servers(path: str = CONFIGURATION) -> dict[str, str]:
    """Return ``address:port`` by node name for each API server in the proxy's configuration file.

    Return {} if the file cannot be read, as on a host without the proxy.
    """
    try:
        text = Path(path).read_text(encoding="utf-8")
    except OSError:
        return {}
    return dict(_SERVER.findall(text))

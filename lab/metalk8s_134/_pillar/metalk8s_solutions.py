"""Stall the master's workers on request, as MetalK8s's Solutions pillar does by accident."""

import contextlib
import os
import time

# Compiling any pillar blocks until the modification time of this file.
STALL_FILE = "/etc/metalk8s/stall-until"


def ext_pillar(minion_id, pillar):
    """Return no data, because the lab has no Solutions."""
    with contextlib.suppress(FileNotFoundError):
        while time.time() < os.path.getmtime(STALL_FILE):
            time.sleep(0.5)
    return {}

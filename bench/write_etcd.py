"""Write to etcd until standard input closes, then print the longest gap between writes as JSON.

This script runs on a host of the lab: ``python3 write_etcd.py HOST PORT CA CERT KEY``.
"""

from __future__ import annotations

import base64
import http.client
import json
import select
import ssl
import sys
import time
from collections.abc import Sequence
from itertools import pairwise

INTERVAL_S = 0.05
REQUEST_TIMEOUT_S = 5
MAX_DURATION_S = 3600
# etcd's JSON gateway expects keys and values in base64.
KEY = base64.b64encode(b"/bench/writer").decode()
VALUE = base64.b64encode(b"1").decode()
REQUEST = json.dumps({"key": KEY, "value": VALUE})


def put(connection: http.client.HTTPConnection) -> bool:
    """Write one key to etcd, and return whether etcd acknowledged the write."""
    try:
        connection.request("POST", "/v3/kv/put", REQUEST)
        response = connection.getresponse()
        response.read()
    except (OSError, http.client.HTTPException):
        # The next request reconnects.
        connection.close()
        return False
    return response.status == 200


def summarize(started: float, write_times: Sequence[float], finished: float) -> dict[str, float]:
    """Return the number of writes, the longest gap between two, and when that gap began.

    The arguments are monotonic timestamps. ``gap`` is in seconds, and ``gap_at`` in seconds after
    ``started``. The start and the end count as boundaries, so writes that never resume are a gap
    too.
    """
    gaps = pairwise([started, *write_times, finished])
    gap_start, gap_end = max(gaps, key=lambda gap: gap[1] - gap[0])
    return {"writes": len(write_times), "gap": gap_end - gap_start, "gap_at": gap_start - started}


def main(host: str, port: str, ca: str, cert: str, key: str) -> None:
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    connection = http.client.HTTPSConnection(
        host, int(port), timeout=REQUEST_TIMEOUT_S, context=context
    )
    started = time.monotonic()
    write_times = []
    while not select.select([sys.stdin], [], [], INTERVAL_S)[0]:
        if time.monotonic() - started > MAX_DURATION_S:
            sys.exit(f"the writer was not stopped within {MAX_DURATION_S} s")
        if put(connection):
            write_times.append(time.monotonic())
    print(json.dumps(summarize(started, write_times, time.monotonic())))


if __name__ == "__main__":
    main(*sys.argv[1:])

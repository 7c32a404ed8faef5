"""Try many TCP connections at once, without threads."""

from __future__ import annotations

import errno
import selectors
import socket
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import cast

# An IP address and a port.
TcpAddress = tuple[str, int]

MAX_OPEN_SOCKETS = 500


def try_connections(endpoints: Iterable[TcpAddress], timeout_s: float) -> dict[TcpAddress, int]:
    """Return the error number of each connection, or 0 if it was accepted.

    ``timeout_s`` applies to each batch of ``MAX_OPEN_SOCKETS``.
    """
    unique = list(dict.fromkeys(endpoints))
    results: dict[TcpAddress, int] = {}
    for start in range(0, len(unique), MAX_OPEN_SOCKETS):
        results |= _try_batch(unique[start : start + MAX_OPEN_SOCKETS], timeout_s)
    return results


def _try_batch(endpoints: Sequence[TcpAddress], timeout_s: float) -> dict[TcpAddress, int]:
    results = dict.fromkeys(endpoints, errno.ETIMEDOUT)
    deadline = time.monotonic() + timeout_s
    with selectors.DefaultSelector() as selector, ExitStack() as connections:
        for endpoint in endpoints:
            family = socket.AF_INET6 if ":" in endpoint[0] else socket.AF_INET
            try:
                connection = connections.enter_context(socket.socket(family, socket.SOCK_STREAM))
            except OSError as error:
                # A hardened master may have no IPv6.
                if error.errno != errno.EAFNOSUPPORT:
                    raise
                results[endpoint] = errno.EAFNOSUPPORT
                continue
            connection.setblocking(False)
            error_number = connection.connect_ex(endpoint)
            if error_number == errno.EINPROGRESS:
                selector.register(connection, selectors.EVENT_WRITE, endpoint)
            else:
                results[endpoint] = error_number
        while selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(remaining):
                connection = cast(socket.socket, key.fileobj)
                results[key.data] = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                selector.unregister(connection)
                connection.close()
    return results

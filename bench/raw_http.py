"""A minimal Kubernetes API client that creates objects in bulk. It does not parse responses."""

from __future__ import annotations

import http.client
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.integration.apiserver import ApiServer

CONNECTIONS = 16


class Request(NamedTuple):
    """An HTTP request to the API server, with its body already serialized."""

    method: str
    path: str
    body: bytes | None = None
    content_type: str = "application/json"


class RawHttpClient:
    """A pool of persistent HTTPS connections to an API server, authenticated as cluster admin."""

    def __init__(self, server: ApiServer) -> None:
        pki = server.root / "pki"
        context = ssl.create_default_context(cafile=str(pki / "ca.crt"))
        context.load_cert_chain(pki / "admin.crt", pki / "admin.key")
        url = urlsplit(server.url)
        self._connections = [
            http.client.HTTPSConnection(url.hostname or "", url.port, timeout=60, context=context)
            for _ in range(CONNECTIONS)
        ]

    def connect(self) -> None:
        """Reopen all connections. The API server closes those that were idle for a long time."""
        for connection in self._connections:
            connection.close()
            connection.connect()

    def send(self, requests: Sequence[Request]) -> None:
        """Send all requests, on all connections in parallel."""
        batches = [
            requests[number :: len(self._connections)] for number in range(len(self._connections))
        ]
        with ThreadPoolExecutor(len(self._connections)) as pool:
            list(pool.map(_send_all, self._connections, batches))

    def send_sequentially(self, requests: Sequence[Request]) -> None:
        """Send all requests, one after another on one connection."""
        _send_all(self._connections[0], requests)


def _send_all(connection: http.client.HTTPSConnection, requests: Sequence[Request]) -> None:
    for request in requests:
        _send(connection, request)


def _send(connection: http.client.HTTPSConnection, request: Request) -> None:
    connection.request(
        request.method, request.path, request.body, {"Content-Type": request.content_type}
    )
    response = connection.getresponse()
    data = response.read()
    if response.status >= 300:
        raise RuntimeError(f"{request.method} {request.path}: {response.status} {data[:300]!r}")

"""Probe the readiness of API servers and the reachability of kubelets."""

from __future__ import annotations

import errno
import http.client
import logging
import os
import selectors
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from typing import cast

from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.parsing.addresses import join_host_port, parse_address
from metalk8s_expand.platform.problems import Problem, to_problem

log = logging.getLogger(__name__)

API_PORT = 6443
READYZ_TIMEOUT_S = 5
KUBELET_PORT = 10250
# The timeout for one batch of kubelet connections. It leaves room for the kernel to retransmit a
# lost SYN, which happens after one second.
KUBELET_TIMEOUT_S = 2.5
MAX_OPEN_SOCKETS = 500


def find_api_problems(kube: Kube) -> list[Problem]:
    """Request ``/readyz`` with this client, and return why the API is not ready, or ``[]``."""
    status, text = kube.get_text("/readyz")
    return (
        []
        if status == 200
        else [to_problem(f"the API is not ready, /readyz returned {status}: {text[:200]}")]
    )


def find_api_server_problems(address: str, authority: str) -> list[Problem]:
    """Return why the API server at this address is not ready, or an empty list.

    The request goes directly to ``address``. The load-balancing proxy that runs on each node could
    forward it to a different API server. ``authority`` is the path of the cluster's CA certificate.
    """
    endpoint = join_host_port(address, API_PORT)
    try:
        context = ssl.create_default_context(cafile=authority)
        connection = http.client.HTTPSConnection(
            address, API_PORT, timeout=READYZ_TIMEOUT_S, context=context
        )
        try:
            connection.request("GET", "/readyz")
            status = connection.getresponse().status
        finally:
            connection.close()
    except (OSError, http.client.HTTPException) as exc:
        return [to_problem(f"the API server at {endpoint} does not respond: {exc}")]
    if status != 200:
        return [to_problem(f"the API server at {endpoint} is not ready, /readyz returned {status}")]
    return []


def find_unreachable_kubelets(addresses: Mapping[str, str]) -> dict[str, str]:
    """Open a TCP connection to each kubelet, and return the reason for each failure by node name.

    ``addresses`` maps node names to IP addresses. A Node can report any string as its address, so
    host names are reported as failures instead of being resolved.

    The Salt master runs on a node with an API server, so this tests the route that the API server
    uses for ``kubectl logs`` and ``kubectl exec``. Going through the API instead would require
    permissions equivalent to an administrator's.
    """
    problems = {}
    for name, address in addresses.items():
        if parse_address(address) is None or "%" in address:
            problems[name] = f"{address}: not an IP address"
    names = [name for name in addresses if name not in problems]
    for start in range(0, len(names), MAX_OPEN_SOCKETS):
        batch = names[start : start + MAX_OPEN_SOCKETS]
        for name, reason in _probe_kubelets(batch, addresses).items():
            problems[name] = f"{join_host_port(addresses[name], KUBELET_PORT)}: {reason}"
    log.debug("probed %d kubelets, %d unreachable", len(addresses), len(problems))
    return problems


def _probe_kubelets(names: Sequence[str], addresses: Mapping[str, str]) -> dict[str, str]:
    """Connect to these kubelets concurrently, and return the failures by node name."""
    failures = dict.fromkeys(names, "no response")
    deadline = time.monotonic() + KUBELET_TIMEOUT_S
    with selectors.DefaultSelector() as selector:
        for name in names:
            family = socket.AF_INET6 if ":" in addresses[name] else socket.AF_INET
            connection = socket.socket(family, socket.SOCK_STREAM)
            connection.setblocking(False)
            error_number = connection.connect_ex((addresses[name], KUBELET_PORT))
            if error_number in (0, errno.EINPROGRESS):
                selector.register(connection, selectors.EVENT_WRITE, name)
            else:
                failures[name] = os.strerror(error_number)
                connection.close()
        while selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(remaining):
                connection = cast(socket.socket, key.fileobj)
                error_number = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if error_number:
                    failures[key.data] = os.strerror(error_number)
                else:
                    del failures[key.data]
                selector.unregister(connection)
                connection.close()
        for key in list(selector.get_map().values()):
            cast(socket.socket, key.fileobj).close()
    return failures

"""The readiness endpoint of the API, of one API server, and the ports of kubelets."""

from __future__ import annotations

import errno
import http.client
import os
import selectors
import socket
import ssl
import time
from collections.abc import Mapping, Sequence

from metalk8s_expand.clients.kubernetes.client import Kube
from metalk8s_expand.parsing.addresses import join_host_port, parse_address

API_PORT = 6443
TIMEOUT_S = 5
KUBELET_PORT = 10250
# Seconds for all connections to kubelets together, and how many of them are open at a time. After
# one second the kernel sends the first packet of a connection again, which a network may lose.
KUBELETS_S = 2.5
SOCKETS = 500


def find_api_problems(kube: Kube) -> list[str]:
    """Return why the API that this client reaches is not ready, or an empty list."""
    status, text = kube.text("/readyz")
    return [] if status == 200 else [f"the API answers /readyz with {status}: {text[:200]}"]


def find_api_server_problems(address: str, authority: str) -> list[str]:
    """Return why the API server at this address is not ready, or an empty list.

    The request does not use the local proxy, through which another API server could answer.
    ``authority`` is the path of the cluster's CA certificate.
    """
    place = join_host_port(address, API_PORT)
    try:
        context = ssl.create_default_context(cafile=authority)
        connection = http.client.HTTPSConnection(
            address, API_PORT, timeout=TIMEOUT_S, context=context
        )
        try:
            connection.request("GET", "/readyz")
            status = connection.getresponse().status
        finally:
            connection.close()
    except (OSError, http.client.HTTPException) as exc:
        return [f"the API server at {place} does not answer: {exc}"]
    if status != 200:
        return [f"the API server at {place} answers /readyz with {status}"]
    return []


def find_unreachable_kubelets(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return why this host does not reach each of these kubelets; a reached one is left out.

    ``addresses`` are by node name. The Salt master runs on a node with an API server, so it uses
    the way that the API server uses for logs and commands in Pods. It needs no right of the API,
    where the right to use kubelets is that of an administrator. Each 500 kubelets take at most
    ``KUBELETS_S`` seconds. A Node may report any text as its address, and no name is looked up.
    """
    problems = {}
    for name, address in addresses.items():
        if parse_address(address) is None or "%" in address:
            problems[name] = f"{address}: it is no IP address"
    names = [name for name in addresses if name not in problems]
    for start in range(0, len(names), SOCKETS):
        chosen = names[start : start + SOCKETS]
        for name, reason in _failed_connections(chosen, addresses).items():
            problems[name] = f"{join_host_port(addresses[name], KUBELET_PORT)}: {reason}"
    return problems


def _failed_connections(names: Sequence[str], addresses: Mapping[str, str]) -> dict[str, str]:
    """Open one connection for each name at the same time, and return the failures."""
    failed, until = dict.fromkeys(names, "no answer"), time.monotonic() + KUBELETS_S
    with selectors.DefaultSelector() as selector:
        for name in names:
            family = socket.AF_INET6 if ":" in addresses[name] else socket.AF_INET
            one = socket.socket(family, socket.SOCK_STREAM)
            one.setblocking(False)
            code = one.connect_ex((addresses[name], KUBELET_PORT))
            if code in (0, errno.EINPROGRESS):
                selector.register(one, selectors.EVENT_WRITE, name)
            else:
                failed[name] = os.strerror(code)
                one.close()
        while selector.get_map() and (left := until - time.monotonic()) > 0:
            for key, _ in selector.select(left):
                one = key.fileobj  # type: ignore[assignment]
                code = one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                failed[key.data] = os.strerror(code) if code else ""
                selector.unregister(one)
                one.close()
        for key in list(selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]
    return {name: reason for name, reason in failed.items() if reason}

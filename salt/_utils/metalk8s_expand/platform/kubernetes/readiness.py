"""Probe the readiness of API servers and the reachability of kubelets."""

from __future__ import annotations

import errno
import http.client
import logging
import os
import ssl
from collections.abc import Mapping
from contextlib import closing

from metalk8s_expand.platform import tcp
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.objects import API_PORT, KUBELET_PORT
from metalk8s_expand.platform.messages import Notice, to_notice
from metalk8s_expand.platform.parsing.addresses import join_host_port, parse_address
from metalk8s_expand.platform.sanitize import quote_error, sanitize

log = logging.getLogger(__name__)

READYZ_TIMEOUT_S = 5
MAX_RESPONSE_BYTES = 1 << 16
MAX_REASON_LENGTH = 400
# The timeout for one batch of kubelet connections. It leaves room for the kernel to retransmit a
# lost SYN, which happens after one second.
KUBELET_TIMEOUT_S = 2.5


def find_api_problems(kube: Kube) -> list[Notice]:
    return _judge_response("the API", *kube.get_text("/readyz"))


def _judge_response(subject: str, status: int, text: str) -> list[Notice]:
    if status == 200:
        return []
    # The response lists dozens of checks that have passed, too.
    failed = [line for line in text.splitlines() if line.startswith("[-]")]
    reason = sanitize("; ".join(failed) or text, MAX_REASON_LENGTH)
    return [to_notice(f"{subject} is not ready, /readyz returned {status}: {reason}")]


def find_api_server_problems(address: str, authority: str) -> list[Notice]:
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
        with closing(connection):
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            text = response.read(MAX_RESPONSE_BYTES).decode("utf-8", "replace")
    except (OSError, http.client.HTTPException) as exc:
        return [to_notice(f"the API server at {endpoint} does not respond: {quote_error(exc)}")]
    return _judge_response(f"the API server at {endpoint}", response.status, text)


def find_unreachable_kubelets(addresses: Mapping[str, str]) -> dict[str, str]:
    """Open a TCP connection to each kubelet, and return the reason for each failure by node name.

    ``addresses`` maps node names to IP addresses. A Node can report any string as its address, so
    host names are reported as failures instead of being resolved.

    The Salt master runs on a node with an API server, so this tests the route that the API server
    uses for ``kubectl logs`` and ``kubectl exec``. Going through the API instead would require
    permissions equivalent to an administrator's.
    """
    problems = {}
    endpoints = {}
    for name, address in addresses.items():
        if parse_address(address) is None or "%" in address:
            problems[name] = f"{address}: not an IP address"
        else:
            endpoints[name] = (address, KUBELET_PORT)
    results = tcp.try_connections(endpoints.values(), KUBELET_TIMEOUT_S)
    for name, endpoint in endpoints.items():
        if error_number := results[endpoint]:
            reason = "no response" if error_number == errno.ETIMEDOUT else os.strerror(error_number)
            problems[name] = f"{join_host_port(*endpoint)}: {reason}"
    log.debug("probed %d kubelets, %d unreachable", len(addresses), len(problems))
    return problems

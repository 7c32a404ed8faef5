"""The kubelet of this host, and the Node that it reports to.

The request for the Node uses the standard library only, so that it works on a fresh minion.

The Pod network of an earlier Node or cluster is removed from the host before its kubelet joins.
"""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Callable, Mapping
from typing import Any, cast
from urllib.parse import quote

from metalk8s_expand.clients.clock import Clock, Wait, wait_until
from metalk8s_expand.clients.kubernetes.types import (
    NodeObject,
)
from metalk8s_expand.errors import DeployError, UnreachableError
from metalk8s_expand.nodes import health
from metalk8s_expand.parsing.addresses import join_host_port
from metalk8s_expand.remote import reset_host
from metalk8s_expand.sanitize import sanitize

PKI = "/etc/kubernetes/pki"
# The local proxy in front of all API servers.
PROXY_HOST = "127.0.0.1"
PROXY_PORT = 7443
TIMEOUT_S = 10
LOG = "journalctl --unit kubelet on the node"
# The controller manager gives a new Node its network within a second.
NETWORK_TIMEOUT_S = 60.0
ReadNode = Callable[[str], Mapping[str, Any] | None]


def own_node(
    name: str, pki: str = PKI, host: str = PROXY_HOST, port: int = PROXY_PORT
) -> NodeObject | None:
    """Return the Node object of this host, or None without one.

    A kubelet may read its own Node. Raises UnreachableError if no API server gives an answer.
    """
    place = f"the API at {join_host_port(host, port)}"
    try:
        context = ssl.create_default_context(cafile=f"{pki}/ca.crt")
        context.load_cert_chain(f"{pki}/kubelet-client.crt", f"{pki}/kubelet-client.key")
        connection = http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
        try:
            connection.request("GET", f"/api/v1/nodes/{quote(name, safe='')}")
            response = connection.getresponse()
            status, text = response.status, response.read().decode("utf-8", "replace")
        finally:
            connection.close()
        answer: Any = json.loads(text)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise UnreachableError(f"{place} does not answer: {error}") from error
    if status == 404:
        return None
    if status != 200 or not isinstance(answer, dict):
        raise UnreachableError(
            f"{place} answers the request for the Node with {status}: {sanitize(text, 200)}"
        )
    return cast(NodeObject, answer)


def wait_until_ready(
    name: str,
    timeout_s: float,
    clock: Clock,
    read: Callable[[str], NodeObject | None] = own_node,
) -> None:
    """Wait until the API has the Node of this host as Ready.

    A kubelet that sees its Node without a capacity denies a static Pod, and never tries it again.
    It has reported the capacity before it reports Ready. Raises DeadlineError.
    """

    def problems() -> list[str]:
        node_obj = read(name)
        if node_obj is None:
            return [f"Node {name} is not registered"]
        return health.find_ready_problems(node_obj)

    wait = Wait(
        "the kubelet to report Ready",
        timeout_s,
        interval=0.2,
        node=name,
        hint="fix the kubelet on the node, and run the same command again",
        log=LOG,
    )
    wait_until(wait, problems, clock)


def ensure_own_pod_network(
    name: str, network: str, clock: Clock, test: bool, read: ReadNode = own_node, root: str = ""
) -> dict[str, Any]:
    """Return the removed interfaces, routes and rules; under ``test`` the interfaces to remove.

    ``network`` is the network of all Pods. ``root`` replaces / of the host.
    """
    host: Any = reset_host.Host({"pod_networks": [network], "root": root})  # type: ignore[no-untyped-call]
    own = ""
    has_bridge = host.exists(f"/sys/class/net/{reset_host.BRIDGE}")
    # A host without a kubelet has no Pods, and perhaps no API yet.
    if has_bridge and reset_host.is_in_use(host, "kubelet"):  # type: ignore[no-untyped-call]
        own = _network_of_node(name, clock, read)
    if test:
        found = reset_host.other_network(host, own)  # type: ignore[no-untyped-call]
        return {"would remove": found} if found else {}
    reset_host.forget_other_network(host, own)  # type: ignore[no-untyped-call]
    if host.failed:
        raise DeployError(
            "the network of an earlier cluster stays on the host",
            node=name,
            problems=host.failed,
            hint="remove it on the host, or restart the host, and run the same expansion again",
        )
    return {"removed": host.changes} if host.changes else {}


def _network_of_node(name: str, clock: Clock, read: ReadNode) -> str:
    """Return the network of the node's Pods. The controller manager sets it."""
    found: list[str] = []

    def problems() -> list[str]:
        cidr = ((read(name) or {}).get("spec") or {}).get("podCIDR")
        found.append(str(cidr or ""))
        return [] if cidr else [f"Node {name} has no podCIDR"]

    wait = Wait(
        "the Node to have a network of Pods",
        NETWORK_TIMEOUT_S,
        node=name,
        hint="read the log of the controller manager, and run the same expansion again",
        log="kubectl logs --namespace=kube-system --selector=component=kube-controller-manager",
    )
    wait_until(wait, problems, clock)
    return found[-1]

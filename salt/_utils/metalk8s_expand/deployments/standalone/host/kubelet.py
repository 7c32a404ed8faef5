"""Wait for this host's Node to be Ready, and remove Pod networking left by an earlier cluster.

API requests use only the standard library, so that they work on a newly installed minion.
"""

from __future__ import annotations

import http.client
import json
import logging
import ssl
from collections.abc import Callable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Any, cast
from urllib.parse import quote

from metalk8s_expand.cluster.nodes import health
from metalk8s_expand.cluster.nodes.node_addresses import get_pod_cidr
from metalk8s_expand.cluster.nodes.pod_routes import FLANNEL_PREFIX
from metalk8s_expand.platform.clock import Clock, Wait, wait_until
from metalk8s_expand.platform.errors import DeployError, UnreachableError
from metalk8s_expand.platform.kubernetes.objects import NodeObject, get_annotations
from metalk8s_expand.platform.messages import Command, Hint, Notice, describe_node, to_notice
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.remote.reset.host import Host
from metalk8s_expand.platform.remote.reset.network import BRIDGE
from metalk8s_expand.platform.remote.reset.paths import FLANNEL_SUBNET_FILE
from metalk8s_expand.platform.remote.reset.services import is_running_or_enabled
from metalk8s_expand.platform.remote.reset.stale_network import (
    find_stale_interfaces,
    read_flannel_address,
    remove_stale_network,
    restart_flannel,
)
from metalk8s_expand.platform.sanitize import quote_error, sanitize

log = logging.getLogger(__name__)

PKI = "/etc/kubernetes/pki"
# This host's API proxy.
PROXY_HOST = "127.0.0.1"
PROXY_PORT = 7443
REQUEST_TIMEOUT_S = 10
# The controller manager normally assigns a podCIDR to a new Node within a second.
POD_CIDR_TIMEOUT_S = 60.0

# Returns the Node with the given name, or None if it does not exist.
ReadNode = Callable[[str], NodeObject | None]


def read_local_node(
    name: str, pki: str = PKI, host: str = PROXY_HOST, port: int = PROXY_PORT
) -> NodeObject | None:
    """Return this host's Node object, or None if it does not exist.

    The request uses the kubelet's client certificate, since a kubelet may read its own Node. Raise
    UnreachableError if no API server returns a valid response.
    """
    endpoint = join_host_port(host, port)
    try:
        context = ssl.create_default_context(cafile=f"{pki}/ca.crt")
        context.load_cert_chain(f"{pki}/kubelet-client.crt", f"{pki}/kubelet-client.key")
        connection = http.client.HTTPSConnection(
            host, port, timeout=REQUEST_TIMEOUT_S, context=context
        )
        try:
            connection.request("GET", f"/api/v1/nodes/{quote(name, safe='')}")
            response = connection.getresponse()
            body = response.read().decode("utf-8", "replace")
        finally:
            connection.close()
        node_obj = json.loads(body)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise UnreachableError(
            f"the API at {endpoint} does not respond: {quote_error(error)}", code="api-unreachable"
        ) from error
    if response.status == 404:
        return None
    if response.status != 200 or not isinstance(node_obj, dict):
        raise UnreachableError(
            f"the API at {endpoint} responded to the request for the Node with {response.status}:"
            f" {sanitize(body, 200)}",
            code="api-error",
        )
    return cast(NodeObject, node_obj)


def wait_until_ready(
    name: str, timeout_s: float, clock: Clock, read: ReadNode = read_local_node
) -> None:
    """Wait until this host's Node is Ready. Raise DeadlineError on timeout.

    A kubelet whose Node has no capacity yet rejects static Pods and never retries them. It reports
    the capacity before it reports Ready, so static Pods are safe to start after this wait.
    """

    def find_problems() -> list[Notice]:
        node_obj = read(name)
        if node_obj is None:
            return [describe_node("node-not-registered", name, "is not registered")]
        return health.find_ready_problems(node_obj)

    def choose_hint(problems: Sequence[Notice]) -> Hint:
        if problems[0].node:
            command = Command("journalctl --unit kubelet --lines 30")
            return Hint(f"to see why, run as root on {name}: ", command)
        # The problem is not about the Node, so the request for it has failed.
        return Hint(
            f"allow TCP 6443 from {name} to the API servers; if nothing blocks it, read the log"
            f" of the local API proxy, as root on {name}: ",
            Command("journalctl --unit apiserver-proxy --lines 30"),
        )

    wait = Wait(
        "the kubelet to report Ready",
        timeout_s,
        interval=0.2,
        node=name,
        hint=choose_hint,
        code="node-not-ready",
    )
    log.debug("Waiting up to %s s for Node %r to be Ready", timeout_s, name)
    wait_until(wait, find_problems, clock)


def remove_stale_pod_network(
    name: str,
    network: str,
    clock: Clock,
    test: bool,
    read: ReadNode = read_local_node,
    root: str = "",
) -> dict[str, list[str]]:
    """Remove the interfaces, routes and rules that a previous Node or cluster left on this host.

    ``network`` is the cluster's Pod CIDR, and ``root`` is a prefix for all paths on the host.
    Return the ``changes`` for the Salt state, which are empty if nothing was stale. With ``test``,
    only list what would be removed. Raise DeployError if the removal fails.
    """
    host: Any = Host({"pod_networks": [network], "root": root})  # type: ignore[no-untyped-call]
    node_cidr = ""
    is_flannel_stale = False
    flannel_address = read_flannel_address(host)  # type: ignore[no-untyped-call]
    has_network = flannel_address or host.exists(f"/sys/class/net/{BRIDGE}")
    # Without a running kubelet, the host has no Pods, and the API may not be reachable yet.
    if has_network and is_running_or_enabled(host, "kubelet"):  # type: ignore[no-untyped-call]
        node_obj = _wait_for_pod_cidr(name, clock, read)
        node_cidr = get_pod_cidr(node_obj)
        is_flannel_stale = bool(flannel_address) and not _is_registered(flannel_address, node_obj)
    if test:
        stale = find_stale_interfaces(host, node_cidr)  # type: ignore[no-untyped-call]
        if is_flannel_stale:
            stale.append(FLANNEL_SUBNET_FILE)
        return {"would remove": stale} if stale else {}

    if is_flannel_stale:
        restart_flannel(host)  # type: ignore[no-untyped-call]
    remove_stale_network(host, node_cidr)  # type: ignore[no-untyped-call]
    if host.failed:
        raise DeployError(
            "the Pod network of an earlier cluster could not be removed from the host",
            code="stale-pod-network",
            node=name,
            problems=[to_notice(failure) for failure in host.failed],
            hint=f"reboot {name}, which removes the old interfaces, routes and rules",
        )
    return {"removed": host.changes} if host.changes else {}


def _is_registered(flannel_address: IPv4Address | IPv6Address, node_obj: NodeObject) -> bool:
    """Return whether the flannel that gave the host this address has registered with this Node.

    The other nodes route a podCIDR only if its Node has flannel's annotations. flannel writes them
    only at startup, so a recreated Node lacks them even if it has the same podCIDR as before.
    """
    is_annotated = f"{FLANNEL_PREFIX}backend-type" in get_annotations(node_obj)
    return is_annotated and flannel_address in ip_network(get_pod_cidr(node_obj))


def _wait_for_pod_cidr(name: str, clock: Clock, read: ReadNode) -> NodeObject:
    """Return the Node, once the controller manager has assigned its podCIDR."""
    node_obj: NodeObject = {}

    def find_problems() -> list[Notice]:
        nonlocal node_obj
        node_obj = read(name) or {}
        return [] if get_pod_cidr(node_obj) else [to_notice(f"Node {name} has no podCIDR")]

    wait = Wait(
        "the Node to be assigned a Pod network",
        POD_CIDR_TIMEOUT_S,
        node=name,
        hint=(
            "check in the controller manager's log that it is running and that the Pod network has"
            " a free subnet"
        ),
        log=Command(
            "kubectl logs --namespace=kube-system --selector=component=kube-controller-manager"
        ),
        code="pod-cidr-missing",
    )
    wait_until(wait, find_problems, clock)
    return node_obj

"""Try the BGP port between a new host and the cluster, in both directions.

Only the host's facts reveal its workload-plane address, so this takes a second run of the facts
script. It listens while the Salt master connects, because a closed port looks just like a firewall
that rejects connections. The master uses the network of the bootstrap node.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from metalk8s_expand.operations.preflight.checks import links
from metalk8s_expand.operations.preflight.checks.connectivity import REFUSED
from metalk8s_expand.operations.preflight.checks.context import (
    BgpConnections,
    CheckContext,
    ExistingNode,
)
from metalk8s_expand.operations.preflight.checks.facts import HostFacts
from metalk8s_expand.operations.preflight.facts_request import FactsRequest
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.remote.host_facts import BGP_PORT
from metalk8s_expand.platform.tcp import try_connections

log = logging.getLogger(__name__)

# The host stops listening as soon as the master has connected.
LISTEN_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 1.0
RETRY_INTERVAL_S = 0.1


def probe(
    host: CheckContext, gather_facts: Callable[[FactsRequest], HostFacts]
) -> BgpConnections | None:
    """Return the results of the connections, or None if they do not apply to this host."""
    cluster = host.cluster
    addresses = host.find_plane_addresses(cluster.workload_plane)
    if not host.profile.network_plugin.uses_bgp or not addresses:
        return None
    address = addresses[0]
    # BIRD takes a second connection from a peer for that peer's restart, and resets their session.
    other_macs = (host.facts.get("address_conflicts") or {}).get(address)
    if other_macs or host.find_other_owner(address) or BGP_PORT in (host.facts.get("ports") or ()):
        return None
    peers = links.select_workload_peers(host.node, cluster)
    request: FactsRequest = {
        "timeout": host.thresholds.connect_timeout_s,
        "connect": [(peer.workload_address, BGP_PORT) for peer in peers],
        "listen": {
            "address": address,
            "ports": [BGP_PORT],
            "peers": [cluster.bootstrap_workload_address],
        },
        "window": LISTEN_TIMEOUT_S,
    }
    endpoint = join_host_port(address, BGP_PORT)
    has_finished = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        inbound = pool.submit(_connect_until, address, has_finished)
        try:
            facts = gather_facts(request)
        except UnreachableError as error:
            log.warning("cannot test the BGP port of %s: %s", host.name, error.summary)
            return BgpConnections(endpoint, inbound=None, outbound={})
        finally:
            has_finished.set()
    listener = (facts.get("listen") or {}).get(str(BGP_PORT))
    return BgpConnections(
        endpoint,
        inbound=inbound.result() if listener and not listener["problem"] else None,
        outbound=_read_outbound(facts, peers),
    )


def _connect_until(address: str, has_finished: threading.Event) -> str:
    """Return an empty string as soon as a connection succeeds, or else the last error."""
    endpoint = (address, BGP_PORT)
    while code := try_connections([endpoint], CONNECT_TIMEOUT_S)[endpoint]:
        if has_finished.wait(RETRY_INTERVAL_S):
            return os.strerror(code).lower()
    return ""


def _read_outbound(facts: HostFacts, peers: Sequence[ExistingNode]) -> dict[str, str | None]:
    # BIRD listens only once it has a peer. Until then, a refusal shows that packets get through.
    peers_listen = sum(bool(peer.calico_addresses) for peer in peers) > 1
    results = {}
    for peer in peers:
        endpoint = join_host_port(peer.workload_address, BGP_PORT)
        error = (facts.get("connections") or {}).get(endpoint)
        results[f"{peer.name} {endpoint}"] = "" if error == REFUSED and not peers_listen else error
    return results

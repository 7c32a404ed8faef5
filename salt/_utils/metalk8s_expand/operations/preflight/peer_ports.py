"""Test whether the cluster can reach the etcd and BGP ports of new hosts.

Nothing serves those ports yet, so the facts script briefly listens on them. For etcd, a Salt job
makes the members' minions connect meanwhile. If one does not respond, its result is unknown.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from threading import Event

from metalk8s_expand.operations.preflight.checks import network
from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS, REFUSED
from metalk8s_expand.operations.preflight.checks.context import (
    BgpConnections,
    CheckContext,
    ExistingNode,
    HostFacts,
)
from metalk8s_expand.operations.preflight.facts_request import FactsRequest
from metalk8s_expand.platform import tracebacks
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.remote.host_facts import BGP_PORT
from metalk8s_expand.platform.salt.minions import Minions
from metalk8s_expand.platform.tcp import try_connections

log = logging.getLogger(__name__)

CONNECT_FUNCTION = "metalk8s_expand_host.connect"
# Extra time to publish the Salt job and fetch its returns. Salt's own timeouts are shorter.
JOB_GRACE_PERIOD_S = 30.0
# Members retry their connections. A failure only counts if they tried for at least this long while
# the host was listening.
MIN_OVERLAP_S = 2.0
# For BGP. The host stops listening as soon as the master has connected.
LISTEN_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 1.0
RETRY_INTERVAL_S = 0.1

# By member and "address:port": the connection error, or an empty string for success.
PortResults = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True)
class PeerConnectivity:
    """The results of the existing etcd members' attempts to connect to the new etcd hosts.

    It also records the period during which all members are known to have been trying, because a
    failure only counts if the new host was listening at the time.
    """

    results: PortResults = field(default_factory=dict)
    # The latest time at which a member can have started, by the master's clock.
    started_at: float = 0.0
    # The earliest time at which a member can have given up.
    finished_at: float = 0.0

    def get_results(
        self, address: str, listen_start: float, listen_end: float
    ) -> dict[str, dict[int, str]]:
        """Return the results of connecting to the new host at ``address``, by etcd member and port.

        Each result is an error message, or an empty string for success. The host listened from
        ``listen_start`` to ``listen_end``, by the Salt master's clock. Failures are omitted unless
        the members were trying to connect for long enough within that period.
        """
        overlap_s = min(self.finished_at, listen_end) - max(self.started_at, listen_start)
        results: dict[str, dict[int, str]] = {}
        for member, errors in self.results.items():
            results[member] = {}
            for port in ETCD_PORTS:
                error = errors.get(join_host_port(address, port))
                if error is not None and (not error or overlap_s >= MIN_OVERLAP_S):
                    results[member][port] = error
        return results


def probe_peer_ports(
    minions: Minions | None,
    members: Sequence[str],
    addresses: Sequence[str],
    window: float,
    clock: Clock,
) -> Callable[[], PeerConnectivity]:
    """Start a Salt job in which the etcd ``members`` connect to the etcd ports of ``addresses``.

    The members keep trying for up to ``window`` seconds. The job runs in a thread, so that the
    caller can make the new hosts listen at the same time. Returns a function that waits for the
    results, which are empty if there is nothing to test or the job fails.

    Do not fork until that function has returned. By then the thread has exited, unless Salt hangs.
    """
    if minions is None or not members or not addresses:
        return PeerConnectivity
    finished: list[PeerConnectivity] = []
    started_at = clock.now()

    def run_job() -> None:
        results = _connect_from_members(minions, members, addresses, window)
        # A member that reports a failure has tried for the whole window and is finished by now.
        latest_start = max(started_at, clock.now() - window)
        finished.append(PeerConnectivity(results, latest_start, started_at + window))

    thread = threading.Thread(target=run_job, daemon=True)
    thread.start()

    def wait_for_result() -> PeerConnectivity:
        thread.join(window + JOB_GRACE_PERIOD_S)
        return finished[0] if finished else PeerConnectivity()

    return wait_for_result


def _connect_from_members(
    minions: Minions, members: Sequence[str], addresses: Sequence[str], window: float
) -> PortResults:
    targets = [[address, port] for address in addresses for port in ETCD_PORTS]
    try:
        returns = minions.run_job(members, CONNECT_FUNCTION, [targets, window])
    except UnreachableError as error:
        log.warning("cannot test connections from the current etcd members: %s", error)
        return {}
    except Exception as error:
        log.exception("cannot test connections from the current etcd members")
        tracebacks.record(error)
        return {}
    results = {}
    for member, returned in returns.items():
        # Any other value is Salt's error message for a minion that did not respond.
        if isinstance(returned, dict):
            results[member] = {str(target): str(result) for target, result in returned.items()}
    log.debug("%d of %d etcd members tested the new members' ports", len(results), len(members))
    return results


def probe_bgp_port(
    host: CheckContext, gather_facts: Callable[[FactsRequest], HostFacts]
) -> BgpConnections | None:
    """Try the BGP port in both directions. Return None if that does not apply to this host.

    Only the host's facts reveal its workload-plane address, so this takes a second run of the facts
    script. It listens while the Salt master connects, because a closed port looks just like a
    firewall that rejects connections. The master uses the network of the bootstrap node.
    """
    cluster = host.cluster
    addresses = host.find_plane_addresses(cluster.workload_plane)
    if not host.profile.network_plugin.uses_bgp or not addresses:
        return None
    address = addresses[0]
    # BIRD takes a second connection from a peer for that peer's restart, and resets their session.
    other_macs = (host.facts.get("address_conflicts") or {}).get(address)
    if other_macs or host.find_other_owner(address) or BGP_PORT in (host.facts.get("ports") or ()):
        return None
    peers = network.select_workload_peers(host.node, cluster)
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
    has_finished = Event()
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


def _connect_until(address: str, has_finished: Event) -> str:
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

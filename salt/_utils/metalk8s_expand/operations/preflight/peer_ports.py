"""Connect from the cluster to the ports that a new host will serve.

A closed port looks just like a firewall that rejects connections, so the facts script listens
meanwhile. The members' minions connect to the etcd ports, and the Salt master to the others.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Container, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from threading import Event

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.operations.preflight.checks import identity, network
from metalk8s_expand.operations.preflight.checks.connectivity import ETCD_PORTS
from metalk8s_expand.operations.preflight.checks.context import (
    BgpConnections,
    CheckContext,
    ExistingNode,
    HostFacts,
)
from metalk8s_expand.operations.preflight.facts_request import FactsRequest, ListenRequest
from metalk8s_expand.platform import tcp, tracebacks
from metalk8s_expand.platform.clock import Clock
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.objects import API_PORT, KUBELET_PORT
from metalk8s_expand.platform.parsing.addresses import join_host_port
from metalk8s_expand.platform.remote.host_facts import BGP_PORT
from metalk8s_expand.platform.salt.minions import Minions

log = logging.getLogger(__name__)

CONNECT_FUNCTION = "metalk8s_expand_host.connect"
# Extra time to publish the Salt job and fetch its returns. Salt's own timeouts are shorter.
JOB_GRACE_PERIOD_S = 30.0
# A member's failure only counts if it tried for at least this long while the host was listening.
MIN_OVERLAP_S = 2.0
# The host stops listening as soon as the master has connected.
LISTEN_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 1.0
RETRY_INTERVAL_S = 0.1
REFUSED = "connection refused"


@dataclass(frozen=True)
class PeerConnectivity:
    # By member and "address:port": the error, or an empty string for success.
    results: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    # The period in which all members are known to have been trying, by the master's clock.
    started_at: float = 0.0
    finished_at: float = 0.0

    def get_results(
        self, address: str, listen_start: float, listen_end: float
    ) -> dict[str, dict[int, str]]:
        """Return the conclusive results for one new host, by member and port."""
        overlap_s = min(self.finished_at, listen_end) - max(self.started_at, listen_start)
        results: dict[str, dict[int, str]] = {member: {} for member in self.results}
        for member, errors in self.results.items():
            for port in ETCD_PORTS:
                error = errors.get(join_host_port(address, port))
                if error == "" or (error and overlap_s >= MIN_OVERLAP_S):
                    results[member][port] = error
        return results


def connect_from_members(
    minions: Minions | None,
    members: Sequence[str],
    addresses: Sequence[str],
    window: float,
    clock: Clock,
) -> Callable[[], PeerConnectivity]:
    """Let the etcd members try the etcd ports of ``addresses``, and return a function that waits.

    The Salt job runs in a thread, so that the caller can make the hosts listen. Do not fork until
    that function has returned. Its results are empty if the job fails or hangs.
    """
    if minions is None or not members or not addresses:
        return PeerConnectivity
    targets = [[address, port] for address in addresses for port in ETCD_PORTS]
    finished: list[PeerConnectivity] = []
    started_at = clock.now()

    def run_job() -> None:
        try:
            returns = minions.run_job(members, CONNECT_FUNCTION, [targets, window])
        except UnreachableError as error:
            log.warning("cannot test connections from the current etcd members: %s", error)
            return
        except Exception as error:
            log.exception("cannot test connections from the current etcd members")
            tracebacks.record(error)
            return
        results = {
            member: {str(target): str(result) for target, result in returned.items()}
            for member, returned in returns.items()
            # Any other value is Salt's error message for a minion that did not respond.
            if isinstance(returned, dict)
        }
        # A member that reports a failure has tried for the whole window and is finished by now.
        latest_start = max(started_at, clock.now() - window)
        finished.append(PeerConnectivity(results, latest_start, started_at + window))

    thread = threading.Thread(target=run_job, daemon=True)
    thread.start()

    def wait_for_result() -> PeerConnectivity:
        thread.join(window + JOB_GRACE_PERIOD_S)
        return finished[0] if finished else PeerConnectivity()

    return wait_for_result


def connect_from_master(
    host: CheckContext, skipped: Container[str], gather_facts: Callable[[FactsRequest], HostFacts]
) -> CheckContext:
    """Add the results for the checks ``firewall`` and ``bgp`` to the host's context.

    Only the host's facts show where it may listen, so this takes a second run of the facts script.
    The master uses the network of the bootstrap node.
    """
    bootstrap = host.cluster.bootstrap_node
    if bootstrap is None:
        return host
    server_ports = [] if CheckName.FIREWALL in skipped else _list_server_ports(host)
    targets = dict.fromkeys(server_ports, host.node.address)
    listeners: dict[int, ListenRequest] = {
        port: {"address": host.node.address, "peers": bootstrap.addresses[:1] or [""]}
        for port in server_ports
        if _may_listen(host, port)
    }
    peers = []
    if bgp_address := None if CheckName.BGP in skipped else _select_bgp_address(host):
        targets[BGP_PORT] = bgp_address
        listeners[BGP_PORT] = {"address": bgp_address, "peers": [bootstrap.workload_address]}
        peers = network.select_workload_peers(host.node, host.cluster)
    request: FactsRequest = {
        "only": ["listen", "connections"],
        "listen": listeners,
        "window": LISTEN_TIMEOUT_S,
        "connect": [(peer.workload_address, BGP_PORT) for peer in peers],
        "timeout": host.thresholds.connect_timeout_s,
    }
    facts, errors = _connect_during(request, targets, gather_facts)
    results: dict[int, str | None] = {}
    for port, error in errors.items():
        if port in listeners:
            listener = facts and (facts.get("listen") or {}).get(str(port))
            if not listener or listener["problem"]:
                results[port] = None
            else:
                # The bootstrap node's API proxy or BIRD may connect first, and end the listening.
                was_heard = not set(listeners[port]["peers"]).isdisjoint(listener["heard"] or ())
                results[port] = "" if was_heard else error
        else:
            # Nothing may be listening at this address, so only a packet that is lost counts.
            results[port] = "" if error == REFUSED else error
    bgp = None
    if bgp_address:
        endpoint = join_host_port(bgp_address, BGP_PORT)
        bgp = BgpConnections(endpoint, results.pop(BGP_PORT), _read_outbound(facts, peers))
    return replace(host, bgp=bgp, server_ports=results)


def _list_server_ports(host: CheckContext) -> list[int]:
    # The check ``address`` reports a host without its address.
    if not host.find_interfaces(host.node.address):
        return []
    return [KUBELET_PORT, API_PORT] if host.node.is_master else [KUBELET_PORT]


def _may_listen(host: CheckContext, port: int) -> bool:
    """The servers of a node may start at any moment, and must then find their ports free."""
    may_be_node = (
        host.is_already_deployed
        or identity.has_kubelet(host)
        or host.facts.get("leftovers") is None
    )
    return not may_be_node and port not in (host.facts.get("ports") or ())


def _select_bgp_address(host: CheckContext) -> str | None:
    if not host.profile.network_plugin.uses_bgp or not host.workload_addresses:
        return None
    address = host.workload_addresses[0]
    # BIRD takes a second connection from a peer for that peer's restart, and resets their session.
    is_shared = (host.facts.get("address_conflicts") or {}).get(address) or host.find_other_owner(
        address
    )
    return None if is_shared or BGP_PORT in (host.facts.get("ports") or ()) else address


def _connect_during(
    request: FactsRequest,
    targets: Mapping[int, str],
    gather_facts: Callable[[FactsRequest], HostFacts],
) -> tuple[HostFacts | None, dict[int, str]]:
    """Retry each port until it accepts or the script has ended. Return the last errors too."""
    has_ended = Event()

    def connect(port: int) -> str:
        endpoint = (targets[port], port)
        is_awaited = port in request["listen"]
        timeout_s = CONNECT_TIMEOUT_S if is_awaited else request["timeout"]
        while number := tcp.try_connections([endpoint], timeout_s)[endpoint]:
            if not is_awaited or has_ended.wait(RETRY_INTERVAL_S):
                return os.strerror(number).lower()
        return ""

    facts = None
    with ThreadPoolExecutor(len(targets) or 1) as pool:
        attempts = {port: pool.submit(connect, port) for port in targets}
        try:
            if request["listen"]:
                facts = gather_facts(request)
        except UnreachableError as error:
            log.warning("cannot make a host listen: %s", error.summary)
        finally:
            has_ended.set()
    return facts, {port: attempt.result() for port, attempt in attempts.items()}


def _read_outbound(facts: HostFacts | None, peers: Sequence[ExistingNode]) -> dict[str, str | None]:
    connections = (facts and facts.get("connections")) or {}
    # BIRD listens only once it has a peer. Until then, a refusal shows that packets get through.
    peers_listen = sum(bool(peer.calico_addresses) for peer in peers) > 1
    results = {}
    for peer in peers:
        endpoint = join_host_port(peer.workload_address, BGP_PORT)
        error = connections.get(endpoint)
        results[f"{peer.name} {endpoint}"] = "" if error == REFUSED and not peers_listen else error
    return results

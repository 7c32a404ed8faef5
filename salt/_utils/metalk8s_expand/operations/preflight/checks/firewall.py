"""Check the host's firewall by simulating how its rules treat the packets that a node needs.

Neither the kubelet nor the Pods exist yet, so their traffic cannot be tested with real connections.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice, product

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    UnknownFactError,
    check,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.packet_filter import (
    Field,
    Packet,
    Range,
    Table,
    Verdict,
    parse_iptables,
    parse_network,
    parse_nftables,
    parse_protocol,
    trace,
)
from metalk8s_expand.platform.kubernetes.objects import API_PORT, KUBELET_PORT
from metalk8s_expand.platform.messages import Command, Hint

DNS_PORT = 53
ANY_PORT = (1, 65_535)
EPHEMERAL_PORTS = (32_768, 60_999)
FIREWALL_SERVICES = ("firewalld", "ufw")
INBOUND_HOOKS = ("ingress", "prerouting", "input")
OUTBOUND_HOOKS = ("output", "postrouting")
FORWARD_HOOKS = ("ingress", "prerouting", "forward", "postrouting")
TCP_FLAGS_BY_STATE = {"new": frozenset({"syn"}), "established": frozenset({"ack"})}
# How many existing nodes are traced as API clients. This bounds the work in a large cluster.
MAX_CLIENTS = 16
POD_TRAFFIC = "the traffic of Pods"
# The parsers raise these errors for output that does not have the expected structure.
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


# The firewall chains that may drop traffic that the node needs. Each message for the operator maps
# to the shell command that prints the chain's rules.
_Obstacles = dict[str, str]


@check(CheckName.FIREWALL)
def check_firewall(host: CheckContext) -> CheckFailure | None:
    """Check that no nftables or iptables rule blocks the kubelet, the API server or Pod traffic.

    Limits: It reads only the host's own rules. Packet marks, rate limits and ipsets make the result
    unknown. On MetalK8s, the ``FORWARD`` policy of iptables-nft does not matter, because Calico
    appends a rule, but a ``DROP`` rule does.
    """
    tables, unreadable = _read_tables(host)
    services = host.facts.get("services") or {}
    states = [services.get(name) for name in FIREWALL_SERVICES]
    has_service = any(state and state.get("active") for state in states)
    explained_by = (CheckName.SERVICES,) if has_service else ()
    dropped, possibly_dropped = _trace_traffic(host, tables)
    if dropped:
        command = next(iter(dropped.values()))
        return CheckFailure(
            "; ".join(dropped),
            "accepted",
            Hint(
                "accept this traffic before any rule drops it, also in the rules that the host"
                " loads at boot; to list the rules, run as root on the host: ",
                Command(command),
            ),
            explained_by=explained_by,
        )
    if possibly_dropped:
        raise UnknownFactError(
            "; ".join(possibly_dropped),
            Hint(
                "make sure that the rules accept this traffic; to list them, run as root on the"
                " host: ",
                Command(next(iter(possibly_dropped.values()))),
            ),
            explained_by,
        )
    if unreadable:
        raise UnknownFactError(
            f"the rules of {' and '.join(unreadable)} cannot be read",
            f"install the command-line tool of {unreadable[0]} on the host, or check its rules"
            " by hand",
            (CheckName.PRIVILEGE, *explained_by),
        )
    return None


def get_ip_version(address: str) -> int:
    return 6 if ":" in address else 4


def _read_tables(host: CheckContext) -> tuple[list[Table], list[str]]:
    """Return the tables, and the backends whose rules could not be listed or parsed."""
    listings = require_fact(host.facts.get("filters"), "filters")
    version = get_ip_version(host.node.address)
    native = _parse_listing(listings["nftables"], lambda text: parse_nftables(text, version))
    translated = _parse_listing(
        listings["iptables"], lambda text: parse_iptables(text, version, is_legacy=False)
    )
    legacy = _parse_listing(
        listings["iptables_legacy"], lambda text: parse_iptables(text, version, is_legacy=True)
    )
    tables = {table.name: table for table in native or ()}
    # Without this listing no chain is lost: nft lists those of iptables-nft too, although
    # conditions that use iptables extensions cannot be evaluated from its output.
    for table in translated or ():
        listed = tables.get(table.name, table)
        tables[table.name] = replace(listed, chains={**listed.chains, **table.chains})
    backends = {"nftables": native, "iptables-legacy": legacy}
    unreadable = [name for name, parsed in backends.items() if parsed is None]
    return [*tables.values(), *(legacy or ())], unreadable


def _parse_listing(listing: str | None, parse: Callable[[str], list[Table]]) -> list[Table] | None:
    try:
        return None if listing is None else parse(listing)
    except PARSE_ERRORS:
        return None


def _trace_traffic(host: CheckContext, tables: Sequence[Table]) -> tuple[_Obstacles, _Obstacles]:
    """Return the firewall chains that certainly drop needed traffic, and those that might."""
    dropped: _Obstacles = {}
    possibly_dropped: _Obstacles = {}
    if not tables:
        return dropped, possibly_dropped
    traffic = [*_list_node_traffic(host), *_list_pod_traffic(host)]
    plugin = host.profile.network_plugin
    for table in tables:
        effective = _accept_forwarding(table) if plugin.accepts_forwarding else table
        for name, chain in table.chains.items():
            hooked = [(label, packet) for label, packet in traffic if chain.hook in packet.hooks]
            certain, possible = _trace_chain(effective, name, hooked)
            chain_label = f"the chain {table.name} {name}"
            if table.is_legacy:
                chain_label += " of iptables-legacy"
            command = _format_list_command(table)
            if certain:
                dropped[f"{chain_label} drops {', '.join(certain)}"] = command
            elif possible:
                possibly_dropped[f"{chain_label} may drop {', '.join(possible)}"] = command
    return dropped, possibly_dropped


def _trace_chain(
    table: Table, chain_name: str, traffic: Sequence[tuple[str, Packet]]
) -> tuple[list[str], list[str]]:
    """Return the labels of the traffic that a chain certainly drops, and that it might drop."""
    results = [(label, trace(table, chain_name, packet)) for label, packet in traffic]
    drops = [(label, Verdict.ACCEPT in found) for label, found in results if Verdict.DROP in found]
    certain = dict.fromkeys(label for label, may_pass in drops if not may_pass)
    possible = dict.fromkeys(label for label, may_pass in drops if may_pass)
    return list(certain), list(possible)


def _accept_forwarding(table: Table) -> Table:
    """Return a firewall table as it will behave once the network plugin runs on the host.

    It appends a rule that accepts Pod traffic to the FORWARD chain of the IPv4 filter table.
    The rule overrides the chain's policy but not its earlier rules, so it is modeled as the policy
    ACCEPT. For iptables-legacy the policy becomes UNKNOWN, because the plugin only chooses
    between iptables-legacy and iptables-nft when it starts.
    """
    forward = table.chains.get("FORWARD")
    if table.name != "ip filter" or forward is None or forward.policy is Verdict.ACCEPT:
        return table
    policy = Verdict.UNKNOWN if table.is_legacy else Verdict.ACCEPT
    return replace(table, chains={**table.chains, "FORWARD": replace(forward, policy=policy)})


def _format_list_command(table: Table) -> str:
    family, name = table.name.split(" ", 1)
    if table.is_legacy:
        program = "iptables-legacy" if family == "ip" else "ip6tables-legacy"
        return shlex.join([program, "--table", name, "--list-rules"])
    return shlex.join(["nft", "list", "table", family, name])


def _list_node_traffic(host: CheckContext) -> Iterator[tuple[str, Packet]]:
    """Yield (label, packet) for connections to the kubelet and the API server, and their replies.

    The etcd ports are not included, because ``etcd-inbound`` tests them with real connections.
    """
    api_servers = [endpoint.host for endpoint in host.cluster.select_endpoints(CheckName.API)]
    clients = {KUBELET_PORT: api_servers}
    if roles.MASTER in host.node.roles:
        nodes = (node for node in host.cluster.nodes.values() if node.deployed)
        addresses = [node.addresses[0] for node in islice(nodes, MAX_CLIENTS) if node.addresses]
        clients[API_PORT] = [*api_servers, *addresses]
    node_address = parse_network(host.node.address)
    interface = _find_interface(host, host.node.address)
    for port, addresses in clients.items():
        for client in _parse_clients(host, addresses):
            request = {
                Field.SOURCE: client,
                Field.SOURCE_PORT: EPHEMERAL_PORTS,
                Field.DESTINATION: node_address,
                Field.DESTINATION_PORT: (port, port),
                Field.INPUT_INTERFACE: interface,
                Field.OUTPUT_INTERFACE: "",
            }
            reply = {
                Field.SOURCE: node_address,
                Field.SOURCE_PORT: (port, port),
                Field.DESTINATION: client,
                Field.DESTINATION_PORT: EPHEMERAL_PORTS,
                Field.INPUT_INTERFACE: "",
                Field.OUTPUT_INTERFACE: interface,
            }
            for state in TCP_FLAGS_BY_STATE:
                yield f"TCP {port}", _make_packet(host, INBOUND_HOOKS, "tcp", state, request)
            label = f"replies from TCP {port}"
            yield label, _make_packet(host, OUTBOUND_HOOKS, "tcp", "established", reply)


def _parse_clients(host: CheckContext, addresses: Sequence[str]) -> list[Range | None]:
    """Return the clients' addresses as ranges. None stands for a client of unknown address."""
    version = get_ip_version(host.node.address)
    clients = []
    for address in dict.fromkeys(addresses):
        if address != host.node.address and get_ip_version(address) == version:
            clients.append(parse_network(address))
    return clients or [None]


def _list_pod_traffic(host: CheckContext) -> Iterator[tuple[str, Packet]]:
    """Yield (label, packet) for the traffic that the host must forward to and from its Pods."""
    pods = parse_network(host.cluster.pod_cidr or "")
    local = host.profile.network_plugin.pod_interface
    if host.profile.planes:
        addresses = host.find_plane_addresses(host.cluster.workload_plane)
        uplink = _find_interface(host, addresses[0]) if addresses else None
    else:
        uplink = _find_interface(host, host.node.address)
    directions = ((uplink, local), (local, uplink), (local, local))
    # If the rules accept only some ports, the result for ANY_PORT is inconclusive. DNS is traced
    # separately because every cluster needs it, and its single port gives a definite result.
    services = (("tcp", ANY_PORT), ("udp", ANY_PORT), ("udp", (DNS_PORT, DNS_PORT)))
    for (in_interface, out_interface), (protocol, ports), state in product(
        directions, services, TCP_FLAGS_BY_STATE
    ):
        is_reply = state == "established"
        fields = {
            Field.SOURCE: pods,
            Field.SOURCE_PORT: ports if is_reply else EPHEMERAL_PORTS,
            Field.DESTINATION: pods,
            Field.DESTINATION_PORT: EPHEMERAL_PORTS if is_reply else ports,
            Field.INPUT_INTERFACE: in_interface,
            Field.OUTPUT_INTERFACE: out_interface,
        }
        yield POD_TRAFFIC, _make_packet(host, FORWARD_HOOKS, protocol, state, fields)


def _make_packet(
    host: CheckContext,
    hooks: tuple[str, ...],
    protocol: str,
    state: str,
    fields: Mapping[Field, Range | str | None],
) -> Packet:
    header: dict[Field, Range | str | None] = {
        Field.VERSION: f"ipv{get_ip_version(host.node.address)}",
        Field.PROTOCOL: parse_protocol(protocol),
        Field.STATE: state,
    }
    return Packet(hooks, {**header, **fields}, TCP_FLAGS_BY_STATE[state])


def _find_interface(host: CheckContext, address: str) -> str | None:
    """Return the interface that packets for an address arrive on, or None if it is unknown."""
    return next((name for name in host.find_interfaces(address) if name != "lo"), None)

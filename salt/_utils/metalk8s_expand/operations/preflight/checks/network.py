"""Check the host's addresses, interfaces, routes and DNS against the cluster's networks."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ClusterFacts,
    ExistingNode,
    Failures,
    InterfaceFacts,
    PathFacts,
    Severity,
    UnknownFactError,
    check,
    require,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Hint
from metalk8s_expand.platform.parsing.addresses import (
    find_family_problem,
    is_in_network,
    parse_address,
)

# Pod networks and container runtimes create such interfaces, with addresses in their networks.
VIRTUAL_INTERFACE_PREFIXES = (
    "cni", "flannel", "cali", "tunl", "vxlan", "kube-", "nodelocaldns", "docker", "veth", "lxc",
    "cilium", "lo",
)  # fmt: skip
RESOLVED_STUB = "127.0.0.53"
MAX_WORKLOAD_PEERS = 3


def _list_addresses(host: CheckContext) -> list[str]:
    interfaces = require(host.facts.get("interfaces"), "network interfaces")
    real = [name for name in interfaces if not name.startswith(VIRTUAL_INTERFACE_PREFIXES)]
    return [address for name in real for address in interfaces[name]["addresses"]]


def _is_within(address: str, cidrs: Iterable[str]) -> bool:
    return any(is_in_network(address, cidr) for cidr in cidrs)


@check(CheckName.NETWORK)
def check_network(host: CheckContext) -> Failures:
    """Check that the host has no address in the Pod or Service network, and that the node's
    address is of the same IP family as those networks.
    """
    declared = host.node.address
    networks = {"Pod": host.cluster.pod_cidr, "Service": host.cluster.service_cidr}
    known = {name: cidr for name, cidr in networks.items() if cidr}
    for name, cidr in known.items():
        if problem := find_family_problem(declared, name, cidr):
            hint = "declare an address of the host that has the network's IP family"
            yield CheckFailure(
                f"{declared} {problem}", "the same IP family", hint, code="network-family"
            )
    for address in [declared, *_list_addresses(host)]:
        for name, cidr in known.items():
            if is_in_network(address, cidr):
                yield CheckFailure(
                    f"{address} inside the {name} network {cidr}",
                    "outside",
                    "give the host another address",
                    Severity.ERROR if address == declared else Severity.WARNING,
                    code="network-overlap",
                )
    if known != networks:
        raise UnknownFactError(
            "the Pod or Service network is unknown", "declare metalk8s_expand:networks"
        )


@check(CheckName.PLANES)
def check_planes(host: CheckContext) -> Failures:
    """Check that a MetalK8s host has an address in both the control plane and the workload plane.

    The deployment chooses an address in each by itself, and must choose the declared one.
    """
    declared = host.node.address
    control_plane = host.cluster.control_plane
    planes = {"control plane": control_plane, "workload plane": host.cluster.workload_plane}
    addresses = _list_addresses(host) if any(planes.values()) else []
    problems = [
        f"no address in the {name} ({', '.join(cidrs)})"
        for name, cidrs in planes.items()
        if cidrs and not any(_is_within(address, cidrs) for address in addresses)
    ]
    candidates = [each for each in host.find_plane_addresses(control_plane) if each in addresses]
    # If the host does not have the declared address at all, the ``address`` check reports it.
    if candidates and declared in addresses and declared not in candidates:
        cidrs = ", ".join(control_plane)
        problems.append(f"{declared} is declared and is not in the control plane ({cidrs})")
    if problems:
        yield CheckFailure(
            "; ".join(problems),
            "an address in each plane, and the declared address in the control plane",
            "configure the missing address on the host, or correct the address in the declaration",
            code="planes-no-address",
        )
    if host.profile.workload_address_grain is None:
        return
    if len(candidates) > 1 and declared not in host.kept_addresses:
        # The etcd member is added with the declared address, and could never start at another.
        is_fatal = roles.ETCD in host.roles_to_install and candidates[0] != declared
        yield CheckFailure(
            f"{', '.join(candidates)} are all in the control plane",
            f"{declared} alone",
            "remove the other addresses, or narrow networks:controlPlane in bootstrap.yaml",
            Severity.ERROR if is_fatal else Severity.WARNING,
            code="planes-several-addresses",
        )
    if not all(planes.values()):
        hint = "read networks in bootstrap.yaml on the bootstrap node"
        raise UnknownFactError("the network of a plane is unknown", hint)


@check(CheckName.ROUTE)
def check_route(host: CheckContext) -> Failures:
    """Check that the host has a route to the Service network.

    The kernel needs a route to a Service's address before kube-proxy's rules can translate it.
    """
    cidr = host.cluster.service_cidr
    if not cidr:
        raise UnknownFactError("the Service network is unknown", "declare metalk8s_expand:networks")
    if error := require(host.facts.get("route"), "route to the Service network"):
        advice = "add a default route to the host's network configuration"
        hint = Hint(advice)
        if names := list(host.find_interfaces(host.node.address)):
            command = f"ip route add {cidr} dev {shlex.quote(names[0])}"
            hint = suggest_as_root(command, f"{advice}, or else this route; for now")
        yield CheckFailure(f"none to {cidr}: {error}", "a route", hint)


@check(CheckName.SUBNET)
def check_subnet(host: CheckContext) -> Failures:
    """Check that no router separates the host from the other nodes, in the standalone deployment.
    MetalK8s allows routers, because its Pod network has tunnels.
    """
    if host.profile.network_plugin.tunnel_header_bytes is not None:
        return
    for address, path in _list_api_paths(host):
        if path["gateway"]:
            found = f"{address} is behind the gateway {path['gateway']}"
            hint = "use a host in the same subnet as the other nodes"
            yield CheckFailure(found, "a subnet that all nodes share", hint)


@check(CheckName.MTU)
def check_mtu(host: CheckContext) -> Failures:
    """Check that packets as large as the interface's MTU reach the API servers.

    If large packets are lost, TCP connections open normally and then hang.

    Limits: It only warns if an API server announces a smaller MTU and packets of that size arrive,
    because TCP then works.
    """
    untested = []
    for address, path in _list_api_paths(host):
        if path["passes"] is None:
            untested.append(address)
        elif not path["passes"]:
            arriving = "those of TCP" if path.get("tcp_passes") else "small ones"
            yield CheckFailure(
                f"packets of {path['mtu']} bytes do not arrive at {address}, but {arriving} do",
                "packets of the interface's MTU arrive",
                "lower the interface's MTU, or raise that of the switches and routers on the way",
                Severity.WARNING if path.get("tcp_passes") else Severity.ERROR,
            )
    if untested:
        raise _build_unanswered_ping(untested)


def _list_api_paths(host: CheckContext) -> Iterator[tuple[str, PathFacts]]:
    """Yield the known paths before the unknown ones raise, so that those hide no fault."""
    paths = require(host.facts.get("paths"), "routes to the API servers")
    yield from ((address, path) for address, path in paths.items() if path)
    if not paths or not all(paths.values()):
        message = "could not determine the host's route to every API server"
        raise UnknownFactError(message, explained_by=(CheckName.API,))


def _build_unanswered_ping(addresses: Iterable[str]) -> UnknownFactError:
    return UnknownFactError(
        f"no response to ping from {', '.join(addresses)}, so large packets were not tested",
        "allow ICMP echo between the nodes",
        (CheckName.PRIVILEGE, CheckName.API),
    )


@check(CheckName.DNS)
def check_dns(host: CheckContext) -> Failures:
    """Check that the host can resolve the names that it needs, and that its Pods get a name server.

    Limits: It does not ask the name servers anything else. Name servers that are all on loopback
    are an error on a new MetalK8s infra node. Skip the check if `kubernetes:coreDNS:hostForward` is
    false in `bootstrap.yaml`.
    """
    lookups = require(host.facts.get("resolve"), "name resolution")
    errors = [
        f"{name}: {error or 'no answer in time'}" for name, error in lookups.items() if error != ""
    ]
    if errors:
        hint = "check the host's name servers, or add the names to its /etc/hosts"
        yield CheckFailure("; ".join(errors), "names resolve", hint, code="dns-unresolved")
    # CoreDNS runs on infra nodes. It forwards to their name servers, unless it has its own setting.
    upstream_hint = host.profile.dns_upstream_hint
    servers = _list_pod_name_servers(host)
    addresses = map(parse_address, servers)
    if servers and all(ip and (ip.is_loopback or ip.is_unspecified) for ip in addresses):
        # In a Pod, that is the Pod itself. CoreDNS exits when it detects such a loop.
        breaks_coredns = upstream_hint is None and roles.INFRA in host.roles_to_install
        yield CheckFailure(
            f"only name servers on loopback: {', '.join(servers)}",
            "a name server that Pods can reach",
            "make the host's /etc/resolv.conf list the upstream name servers; with"
            " systemd-resolved, link it to /run/systemd/resolve/resolv.conf",
            Severity.ERROR if breaks_coredns else Severity.WARNING,
            code="dns-loopback-only",
        )
    lacks_upstream = host.cluster.lacks_dns_upstream if upstream_hint else not servers
    if roles.INFRA in host.node.roles and lacks_upstream:
        advice = upstream_hint or "add one to the host's /etc/resolv.conf"
        raise UnknownFactError(
            "CoreDNS has no upstream name server",
            f"if Pods must resolve names outside the cluster, {advice}",
        )


def _list_pod_name_servers(host: CheckContext) -> list[str]:
    servers = require(host.facts.get("name_servers"), "name servers")
    if not host.profile.sets_resolv_conf or host.cluster.resolv_conf == "/etc/resolv.conf":
        return servers
    if host.cluster.resolv_conf is not None:
        return []
    # The deployment makes the kubelet bypass the stub of systemd-resolved.
    if RESOLVED_STUB in servers:
        return require(host.facts.get("resolved_servers"), "upstream name servers") or servers
    return servers


@check(CheckName.LINKS)
def check_links(host: CheckContext) -> Failures:
    """Check that the host's control plane and workload plane interfaces work.

    Limits: An MTU up to 20 bytes too small is only a warning, because only Calico's tunnels to
    other subnets break. On a separate workload plane, it pings up to three nodes with full-size
    packets.
    """
    require(host.facts.get("interfaces"), "network interfaces")
    yield from _find_link_faults(host, host.node.address, "control plane", Severity.ERROR)
    # The node uses the first address. The network plugin may autodetect any of the others.
    severities = {
        address: Severity.WARNING if index else Severity.ERROR
        for index, address in enumerate(host.workload_addresses)
    }
    for address, severity in severities.items():
        yield from _find_link_faults(host, address, "workload plane", severity)
    for address, severity in severities.items():
        yield from _find_small_mtu(host, address, severity)
    if severities and has_separate_workload_plane(host.node, host.cluster):
        yield from _find_packet_loss(host)


def _select_links(host: CheckContext, address: str) -> Mapping[str, InterfaceFacts]:
    """An idle interface may have a copy of the address, as kube-ipvs0 does on a deployed node."""
    links = host.find_interfaces(address)
    return {name: link for name, link in links.items() if link["carrier"]} or links


def _find_link_faults(host: CheckContext, address: str, plane: str, severity: Severity) -> Failures:
    for name, link in _select_links(host, address).items():
        label = f"{name} ({address}, {plane})"
        if not link["up"]:
            advice = "enable it in the host's network configuration; for now"
            hint = suggest_as_root(f"ip link set {shlex.quote(name)} up", advice)
            yield CheckFailure(f"{label} is down", "up", hint, severity, code="links-down")
        elif not link["carrier"]:
            found, advice = f"{label} has no carrier", "connect its cable or virtual network"
            yield CheckFailure(found, "connected", advice, severity, code="links-no-carrier")


def _find_small_mtu(host: CheckContext, address: str, severity: Severity) -> Failures:
    required = host.cluster.workload_mtu
    if required is None and host.profile.workload_address_grain:
        hint = "read networks:workloadPlane:mtu in bootstrap.yaml on the bootstrap node"
        raise UnknownFactError("the MTU of the workload plane is unknown", hint)
    header_bytes = host.profile.network_plugin.tunnel_header_bytes
    for name, link in _select_links(host, address).items():
        if required and link["mtu"] < required:
            # Tunnels are used only between subnets. A plugin without them adopts the link's MTU.
            may_work = header_bytes is None or link["mtu"] >= required - header_bytes
            yield CheckFailure(
                f"{name} ({address}, workload plane) has the MTU {link['mtu']}",
                f"at least {required}",
                "raise it in the host's network configuration, if the network carries such packets",
                Severity.WARNING if may_work else severity,
                code="links-mtu-too-small",
            )


def _find_packet_loss(host: CheckContext) -> Failures:
    paths = require(host.facts.get("workload_paths"), "connectivity in the workload plane")
    if not paths:
        raise UnknownFactError("no Ready node has a known address in the workload plane to ping")
    losses = []
    for address, path in paths.items():
        if path and path["problem"].startswith("no route"):
            losses.append(f"{address}: {path['problem']}")
        elif path and path["passes"] is False:
            losses.append(
                f"packets of {host.cluster.workload_mtu} bytes do not arrive at {address}"
            )
    if losses:
        yield CheckFailure(
            "; ".join(losses),
            "a workload plane that carries the packets of Pods",
            "check the VLAN, the routes and the MTU of the switches",
            # Unless all peers are affected, the fault may lie with them.
            Severity.ERROR if len(losses) == len(paths) else Severity.WARNING,
            code="links-packet-loss",
        )
    if not any(path and path["passes"] for path in paths.values()):
        raise _build_unanswered_ping(paths)


def has_separate_workload_plane(node: NodeSpec, cluster: ClusterFacts) -> bool:
    """Such a network needs its own pings, which the checks ``api`` and ``mtu`` do not send."""
    has_planes = cluster.get_profile(node).workload_address_grain is not None
    return has_planes and not _is_within(node.address, cluster.workload_plane)


def select_workload_peers(node: NodeSpec, cluster: ClusterFacts) -> list[ExistingNode]:
    ready = (
        peer for peer in cluster.nodes.values() if peer.status.ready and peer.name != node.name
    )
    # The address comes from a minion's grains, which are not trusted.
    peers = (peer for peer in ready if _is_within(peer.workload_address, cluster.workload_plane))
    return list(islice(peers, MAX_WORKLOAD_PEERS))

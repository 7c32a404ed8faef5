"""Check the host's addresses, interfaces, routes and DNS against the cluster's networks."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ClusterFacts,
    ExistingNode,
    PathFacts,
    Severity,
    UnknownFactError,
    check,
    require_fact,
)
from metalk8s_expand.platform.messages import Command, Hint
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
# The IPv4 and ICMP headers, which ping's size argument excludes.
PING_HEADER_BYTES = 28
# How many existing nodes a host pings in the workload plane.
MAX_PING_TARGETS = 3
NO_ROUTE_ERRORS = ("no route to the host", "no route to the network")


@check(CheckName.NETWORK)
def check_network(host: CheckContext) -> CheckFailure | None:
    """Check that the host has no address in the Pod or Service network, and that the node's
    address is of the same IP family as those networks.

    An overlap is an error for the declared address, and a warning for any other address.
    """
    networks = {"Pod": host.cluster.pod_cidr, "Service": host.cluster.service_cidr}
    known_networks = {name: cidr for name, cidr in networks.items() if cidr}
    if not known_networks:
        raise UnknownFactError(
            "the Pod and Service networks are unknown", "declare metalk8s_expand:networks"
        )
    declared = host.node.address
    for name, cidr in known_networks.items():
        if problem := find_family_problem(declared, name, cidr):
            return CheckFailure(
                f"{declared} {problem}",
                "the same IP family",
                "declare an address of the host that has the network's IP family",
                code="network-family",
            )
    others = [address for address in _list_host_addresses(host) if address != declared]
    for addresses, severity in (([declared], Severity.ERROR), (others, Severity.WARNING)):
        for name, cidr in known_networks.items():
            if overlapping := _select_in_networks(addresses, [cidr]):
                return CheckFailure(
                    f"{', '.join(overlapping)} inside the {name} network {cidr}",
                    "outside",
                    "give the host another address, or the cluster another network",
                    severity,
                    code="network-overlap",
                )
    unknown = networks.keys() - known_networks.keys()
    if unknown:
        raise UnknownFactError(
            f"the {unknown.pop()} network is unknown", "declare metalk8s_expand:networks"
        )
    return None


@check(CheckName.PLANES)
def check_planes(host: CheckContext) -> CheckFailure | None:
    """Check that a MetalK8s host has an address in both the control plane and the workload plane.

    A deployment with planes uses the host's first address in each, and fails if there is none. It
    must pick the declared address, which is not guaranteed if the host has several.
    """
    config = host.profile.planes
    control_plane = host.cluster.control_plane
    planes = {"control plane": control_plane, "workload plane": host.cluster.workload_plane}
    known_planes = {name: cidrs for name, cidrs in planes.items() if cidrs}
    if not known_planes:
        if config is None:
            return None
        raise UnknownFactError(
            "the networks of the control plane and of the workload plane are unknown",
            f"read networks in {config.file} on the bootstrap node",
        )
    declared = host.node.address
    addresses = _list_host_addresses(host)
    problems = []
    for name, cidrs in known_planes.items():
        if not _select_in_networks(addresses, cidrs):
            problems.append(f"no address in the {name} ({', '.join(cidrs)})")
    control_addresses = _select_in_networks(addresses, control_plane)
    # If the host does not have the declared address at all, the ``address`` check reports it.
    if control_addresses and declared in addresses and declared not in control_addresses:
        problems.append(
            f"{declared} is declared and is not in the control plane ({', '.join(control_plane)})"
        )
    if problems:
        return CheckFailure(
            "; ".join(problems),
            "an address in each plane, and the declared address in the control plane",
            "configure the missing address on the host, or correct the address in the declaration",
            code="planes-no-address",
        )
    if config is None:
        return None
    if len(control_addresses) > 1 and declared not in host.kept_addresses:
        # The etcd member is added as a learner with the declared address, and could never start if
        # the deployment picked another one.
        is_fatal = (
            roles.ETCD in host.roles_to_install
            and _predict_address(addresses, control_plane) != declared
        )
        return CheckFailure(
            f"{', '.join(control_addresses)} are all in the control plane",
            f"{declared} alone",
            "the node may not be deployed at the declared address; remove the other addresses"
            f" from the host, or narrow {config.control_plane_key} in {config.file}",
            Severity.ERROR if is_fatal else Severity.WARNING,
            code="planes-several-addresses",
        )
    unknown = planes.keys() - known_planes.keys()
    if unknown:
        raise UnknownFactError(
            f"the network of the {unknown.pop()} is unknown",
            f"read networks in {config.file} on the bootstrap node",
        )
    return None


def _predict_address(addresses: Sequence[str], cidrs: Sequence[str]) -> str | None:
    """The deployment uses the lowest address in the first CIDR that contains any."""
    for cidr in cidrs:
        if candidates := _select_in_networks(addresses, [cidr]):
            return min(candidates, key=ipaddress.ip_address)
    return None


def _list_host_addresses(host: CheckContext) -> list[str]:
    """Return the host's addresses, except those on loopback and container interfaces."""
    addresses = []
    for name, interface in host.require_interfaces().items():
        if not name.startswith(VIRTUAL_INTERFACE_PREFIXES):
            addresses.extend(interface["addresses"])
    return addresses


def _select_in_networks(addresses: Iterable[str], cidrs: Iterable[str]) -> list[str]:
    networks = [ipaddress.ip_network(cidr) for cidr in cidrs]
    return [
        address
        for address in addresses
        if any(ipaddress.ip_address(address) in network for network in networks)
    ]


@check(CheckName.ROUTE)
def check_route(host: CheckContext) -> CheckFailure | None:
    """Check that the host has a route to the Service network.

    The kernel needs a route to a Service's address before kube-proxy's rules can translate it.
    """
    cidr = host.cluster.service_cidr
    if not cidr:
        raise UnknownFactError(
            "the Service network is unknown", "declare metalk8s_expand:networks:service_cidr"
        )
    error: str = require_fact(host.facts.get("route"), "route")
    if not error:
        return None
    hint = Hint("add a default route to the host's network configuration")
    if names := list(host.find_interfaces(host.node.address)):
        hint = Hint(
            hint,
            "; without a gateway, add this route to it instead, and run as root on the host: ",
            Command(shlex.join(["ip", "route", "add", cidr, "dev", names[0]])),
        )
    return CheckFailure(f"none to {cidr}: {error}", "a route, for example a default route", hint)


@check(CheckName.SUBNET)
def check_subnet(host: CheckContext) -> CheckFailure | None:
    """Check that no router separates the host from the other nodes, in the standalone deployment.
    MetalK8s allows routers, because its Pod network has tunnels.
    """
    if host.profile.network_plugin.tunnel_header_bytes is not None:
        return None
    paths = require_fact(host.facts.get("paths"), "paths")
    routed = [
        f"{address} is behind the gateway {path['gateway']}"
        for address, path in paths.items()
        if path and path["gateway"]
    ]
    if routed:
        return CheckFailure(
            "; ".join(routed),
            "a subnet that all nodes share",
            "use a host in the same subnet as the other nodes; Pods on this host could not reach"
            " other Pods",
        )
    _require_all_paths(paths)
    return None


@check(CheckName.MTU)
def check_mtu(host: CheckContext) -> CheckFailure | None:
    """Check that packets as large as the interface's MTU reach the API servers.

    If large packets are lost, TCP connections open normally and then hang.

    Limits: It only warns if an API server announces a smaller MTU and packets of that size arrive,
    because TCP then works.
    """
    paths = require_fact(host.facts.get("paths"), "paths")
    lossy = {address: path for address, path in paths.items() if path and path["passes"] is False}
    if lossy:
        losses = [
            f"packets of {path['mtu']} bytes do not arrive at {address}"
            for address, path in lossy.items()
        ]
        tcp_works = all(path.get("tcp_passes") for path in lossy.values())
        return CheckFailure(
            f"{'; '.join(losses)}, but {'those of TCP' if tcp_works else 'small ones'} do",
            "packets of the interface's MTU arrive",
            "lower the interface's MTU in the host's network configuration to what the network"
            " carries, or raise the MTU of the switches and routers on the way",
            Severity.WARNING if tcp_works else Severity.ERROR,
        )
    _require_all_paths(paths)
    untested = [address for address, path in paths.items() if path and not path["passes"]]
    if untested:
        raise UnknownFactError(
            f"no response to ping from {', '.join(untested)}, so large packets were not tested",
            Hint(
                "allow ICMP echo, or test the path on the host: ",
                Command(f"tracepath -n {untested[0]}"),
            ),
            (CheckName.PRIVILEGE, CheckName.API),
        )
    return None


def _require_all_paths(paths: Mapping[str, PathFacts | None]) -> None:
    """Raise UnknownFactError unless the host has reported its route to every API server."""
    if not paths:
        raise UnknownFactError(
            "no API server address is known",
            Hint(
                "check that the control-plane Nodes have one, on the bootstrap node: ",
                Command("kubectl get nodes --output wide"),
            ),
        )
    missing = [address for address, path in paths.items() if not path]
    if missing:
        raise UnknownFactError(
            f"could not determine the host's route to {', '.join(missing)}",
            Hint("run on the host: ", Command(f"ip route get {missing[0]}")),
            (CheckName.API,),
        )


@check(CheckName.DNS)
def check_dns(host: CheckContext) -> CheckFailure | None:
    """Check that the host can resolve the names that it needs, and that a name server responds.

    A name server that does not respond is only a warning, because a cluster can run without one.

    CoreDNS runs on infra nodes. Depending on the deployment, it forwards queries for external
    names to the node's name servers, or only to ``dns_upstream``.

    Limits: Name servers that are all on loopback are an error on a new MetalK8s infra node. Skip
    the check if ``kubernetes:coreDNS:hostForward`` is false in ``bootstrap.yaml``.
    """
    lookups = require_fact(host.facts.get("resolve"), "resolve")
    unresolved = [
        f"{name}: {error or 'no answer in time'}" for name, error in lookups.items() if error != ""
    ]
    servers = require_fact(host.facts.get("name_servers"), "name_servers")
    unresponsive = [server for server, responds in servers.items() if not responds]
    all_failed = bool(servers) and len(unresponsive) == len(servers)
    # NetworkManager and systemd-resolved overwrite changes to /etc/resolv.conf.
    hint = (
        "allow UDP 53 from the host to its name servers, or replace them in its network"
        " configuration, from which /etc/resolv.conf is usually generated"
    )
    if unresolved:
        if not all_failed:
            hint = (
                "check the spelling of the names; add them to your DNS, or to /etc/hosts on the"
                " host"
            )
        return CheckFailure("; ".join(unresolved), "names resolve", hint, code="dns-unresolved")
    if failure := _check_pod_name_servers(host, list(servers)):
        return failure
    if unresponsive:
        return CheckFailure(
            f"no answer from {', '.join(unresponsive)}",
            "a response" if all_failed else "a response from every name server",
            hint,
            Severity.WARNING,
            code="dns-server-unreachable",
        )
    if roles.INFRA not in host.node.roles:
        return None
    upstream_hint = host.profile.dns_upstream_hint
    if upstream_hint and host.cluster.lacks_dns_upstream:
        raise UnknownFactError(
            "CoreDNS has no upstream name server",
            f"if Pods must resolve names outside the cluster, {upstream_hint}",
        )
    if not upstream_hint and not servers:
        raise UnknownFactError(
            "/etc/resolv.conf has no name server",
            "add one if Pods must resolve names outside the cluster",
        )
    return None


def _check_pod_name_servers(host: CheckContext, servers: Sequence[str]) -> CheckFailure | None:
    """Report a host whose Pods would inherit only name servers on loopback.

    In a Pod, such an address is the Pod itself. ``servers`` are those of /etc/resolv.conf.
    """
    if host.profile.sets_resolv_conf:
        if host.cluster.resolv_conf not in (None, "/etc/resolv.conf"):
            return None
        # The deployment makes the kubelet bypass the stub of systemd-resolved.
        if host.cluster.resolv_conf is None and RESOLVED_STUB in servers:
            upstream = require_fact(host.facts.get("resolved_servers"), "resolved_servers")
            servers = upstream or servers
    addresses = [parse_address(server) for server in servers]
    if not servers or not all(ip and (ip.is_loopback or ip.is_unspecified) for ip in addresses):
        return None
    # Without its own upstream, CoreDNS would forward to itself, and exit on detecting that loop.
    breaks_coredns = host.profile.dns_upstream_hint is None and roles.INFRA in host.roles_to_install
    return CheckFailure(
        f"only name servers on loopback: {', '.join(servers)}",
        "a name server that Pods can reach",
        "make the host's /etc/resolv.conf list the upstream name servers; with systemd-resolved,"
        " link it to /run/systemd/resolve/resolv.conf",
        Severity.ERROR if breaks_coredns else Severity.WARNING,
        code="dns-loopback-only",
    )


@check(CheckName.LINKS)
def check_links(host: CheckContext) -> CheckFailure | None:
    """Check that the host's control plane and workload plane interfaces work.

    They must be up and have a carrier, and the workload plane must carry packets of its configured
    MTU. A missing address is reported by the ``address`` and ``planes`` checks.

    Limits: An MTU up to 20 bytes too small is only a warning, because only Calico's tunnels to
    other subnets break. On a separate workload plane, it pings up to three nodes with full-size
    packets.
    """
    workload = host.find_plane_addresses(host.cluster.workload_plane)
    failures = list(_check_link_state(host, host.node.address, "control plane", Severity.ERROR))
    # The node uses the first workload-plane address, so a problem with it is an error. The other
    # addresses get a warning, because the network plugin may autodetect any of them.
    severities = {
        address: Severity.ERROR if address == workload[0] else Severity.WARNING
        for address in workload
    }
    for address, severity in severities.items():
        failures += _check_link_state(host, address, "workload plane", severity)
    # An unknown MTU must not hide a link that is down.
    if _find_error(failures) is None:
        for address, severity in severities.items():
            failures += _check_link_mtu(host, address, severity)
    if error := _find_error(failures):
        return error
    if workload and _has_separate_workload_plane(host.node, host.cluster):
        try:
            if ping_failure := _check_workload_pings(host):
                return ping_failure
        except UnknownFactError:
            if not failures:
                raise
    return next(iter(failures), None)


def _find_error(failures: Iterable[CheckFailure]) -> CheckFailure | None:
    return next((failure for failure in failures if failure.severity == Severity.ERROR), None)


def select_ping_targets(node: NodeSpec, cluster: ClusterFacts) -> list[str]:
    """Return the addresses to ping, if the node has a separate workload plane."""
    if not _has_separate_workload_plane(node, cluster):
        return []
    return [peer.workload_address for peer in select_workload_peers(node, cluster)]


def select_workload_peers(node: NodeSpec, cluster: ClusterFacts) -> list[ExistingNode]:
    """Return a few other Ready nodes with a known address in the workload plane."""
    peers = []
    for other in cluster.nodes.values():
        if not other.workload_address or not other.status.ready or other.name == node.name:
            continue
        # The address comes from a minion's grains, which are not trusted, so use it only if it is
        # in the configured networks.
        if _is_in_workload_plane(other.workload_address, cluster):
            peers.append(other)
        if len(peers) == MAX_PING_TARGETS:
            break
    return peers


def _has_separate_workload_plane(node: NodeSpec, cluster: ClusterFacts) -> bool:
    """Return whether the node's Pod traffic uses another network than its address in the pillar.

    Such a network needs its own ping test, because the ``api`` and ``mtu`` checks do not cover it.
    """
    has_planes = cluster.get_profile(node).planes is not None
    return has_planes and not _is_in_workload_plane(node.address, cluster)


def _is_in_workload_plane(address: str, cluster: ClusterFacts) -> bool:
    return any(is_in_network(address, cidr) for cidr in cluster.workload_plane)


def _find_interfaces(host: CheckContext, address: str) -> list[str]:
    """Return the names of the host's interfaces that have this IP address.

    If any of them has a carrier, those without one are omitted: an idle interface may have a copy
    of the address, as kube-ipvs0 does on a deployed node.
    """
    interfaces = host.require_interfaces()
    names = [name for name, interface in interfaces.items() if address in interface["addresses"]]
    return [name for name in names if interfaces[name].get("carrier")] or names


def _require_link_property(
    host: CheckContext, name: str, key: Literal["up", "carrier", "mtu"]
) -> int:
    value = host.require_interfaces()[name].get(key)
    if value is None:
        raise UnknownFactError(
            f"could not determine the state of {name}",
            Hint("run on the host: ", Command(f"ip link show {shlex.quote(name)}")),
        )
    return int(value)


def _check_link_state(
    host: CheckContext, address: str, plane: str, severity: Severity
) -> Iterator[CheckFailure]:
    for name in _find_interfaces(host, address):
        label = f"{name} ({address}, {plane})"
        if not _require_link_property(host, name, "up"):
            hint = Hint(
                "enable it at boot in the host's network configuration, and run as root on the"
                " host: ",
                Command(f"ip link set {shlex.quote(name)} up"),
            )
            yield CheckFailure(
                f"{label} is down", "an interface that is up", hint, severity, code="links-down"
            )
        elif not _require_link_property(host, name, "carrier"):
            yield CheckFailure(
                f"{label} has no carrier",
                "a connected interface",
                Hint(
                    "connect its cable or virtual network; to check, run on the host: ",
                    Command(f"ip link show {shlex.quote(name)}"),
                ),
                severity,
                code="links-no-carrier",
            )


def _check_link_mtu(host: CheckContext, address: str, severity: Severity) -> Iterator[CheckFailure]:
    required = host.cluster.workload_mtu
    planes = host.profile.planes
    if required is None:
        if planes is None:
            return
        raise UnknownFactError(
            "the MTU of the workload plane is unknown",
            f"read {planes.mtu_key} in {planes.file} on the bootstrap node",
        )
    source = f" ({planes.mtu_key} in {planes.file})" if planes else ""
    header_bytes = host.profile.network_plugin.tunnel_header_bytes
    for name in _find_interfaces(host, address):
        actual = _require_link_property(host, name, "mtu")
        if actual >= required:
            continue
        # Tunnels are used only between subnets. A plugin without them adopts the interface's MTU.
        may_work = header_bytes is None or actual >= required - header_bytes
        yield CheckFailure(
            f"{name} ({address}, workload plane) has the MTU {actual}",
            f"at least {required}{source}",
            Hint(
                "if the network carries such packets, set this MTU in the host's network"
                " configuration, and run as root on the host: ",
                Command(f"ip link set {shlex.quote(name)} mtu {required}"),
            ),
            Severity.WARNING if may_work else severity,
            code="links-mtu-too-small",
        )


def _check_workload_pings(host: CheckContext) -> CheckFailure | None:
    """Unless all pinged nodes are affected, it is a warning: the fault may lie with the peer."""
    paths = require_fact(host.facts.get("workload_paths"), "workload_paths")
    if not paths:
        raise UnknownFactError(
            "no Ready node has a known workload-plane address, so the link was not tested",
            "ping the workload-plane address of another node from the host",
        )
    mtu = host.cluster.workload_mtu
    problems = {}
    untested = []
    for address, path in paths.items():
        if path and path["problem"] in NO_ROUTE_ERRORS:
            problems[address] = f"{address}: {path['problem']}"
        elif path and path["passes"] is False:
            problems[address] = f"packets of {mtu} bytes do not arrive at {address}"
        elif not path or path["passes"] is None:
            untested.append(address)
    address = next(iter(problems or paths))
    ping = f"ping -c 3 -M do -s {(mtu or 0) - PING_HEADER_BYTES} {address}"
    if problems:
        return CheckFailure(
            "; ".join(problems.values()),
            "a workload plane that carries the packets of Pods",
            Hint(
                "check the VLAN, the routes and the MTU of the switches; to test, run on the"
                " host: ",
                Command(ping),
            ),
            Severity.ERROR if len(problems) == len(paths) else Severity.WARNING,
            code="links-packet-loss",
        )
    if len(untested) == len(paths):
        raise UnknownFactError(
            f"no response to ping from {', '.join(untested)} in the workload plane",
            Hint("run on the host: ", Command(ping)),
            (CheckName.PRIVILEGE,),
        )
    return None

"""Check the host's addresses, routes and DNS against the cluster's networks."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Iterable, Mapping, Sequence

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.facts import PathFacts
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.parsing.addresses import find_family_problem, parse_address

# Pod networks and container runtimes create such interfaces, with addresses in their networks.
VIRTUAL_INTERFACE_PREFIXES = (
    "cni", "flannel", "cali", "tunl", "vxlan", "kube-", "nodelocaldns", "docker", "veth", "lxc",
    "cilium", "lo",
)  # fmt: skip
RESOLVED_STUB = "127.0.0.53"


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
            "configure the missing address on the host, or correct the address in the pillar",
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
    """Return which of a host's addresses the deployment will use in the plane of ``cidrs``.

    It is the lowest address in the first CIDR that contains any, or None if no CIDR does.
    """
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
    """Return the addresses that belong to any of these networks."""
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
    for name, interface in (host.facts.get("interfaces") or {}).items():
        if host.node.address in interface["addresses"]:
            command = shlex.join(["ip", "route", "add", cidr, "dev", name])
            hint = Hint(
                hint,
                "; without a gateway, add this route to it instead, and run as root on the host: ",
                Command(command),
            )
            break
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
        found = "; ".join(unresolved)
        if all_failed:
            return CheckFailure(found, "names resolve", hint, code="dns-unresolved")
        return CheckFailure(
            found,
            "names resolve",
            "check the spelling of the names; add them to your DNS, or to /etc/hosts on the host",
            code="dns-unresolved",
        )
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

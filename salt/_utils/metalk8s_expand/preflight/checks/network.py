"""Checks of the host's connections, and of address conflicts with the cluster networks.

A new etcd member and the others must reach each other before etcd runs there. So both ports are
tested in both directions.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.etcd.members import CLIENT_PORT, PEER_PORT
from metalk8s_expand.nodes import roles
from metalk8s_expand.parsing.addresses import find_family_problem, join_host_port
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    WARNING,
    CheckContext,
    CheckFailure,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

# Pod networks and container runtimes create these interfaces, with addresses of those networks.
VIRTUAL = (
    "cni", "flannel", "cali", "tunl", "vxlan", "kube-", "nodelocaldns", "docker", "veth", "lxc",
    "cilium", "lo",
)  # fmt: skip

ETCD_PORTS = (CLIENT_PORT, PEER_PORT)
# The checks that report why the host cannot listen on a port.
LISTEN_CAUSES = {"EADDRINUSE": "ports", "EADDRNOTAVAIL": "address"}
READ_PLANES = "read networks in /etc/metalk8s/bootstrap.yaml on the bootstrap node"

Answer = tuple[str, "str | None"]


@check(CheckName.NETWORK)
def check_network(host: CheckContext) -> CheckFailure | None:
    """Check that no address of the host is inside the Pod or Service network, and the family.

    The declared address is an error, another address a warning.
    """
    surroundings = host.surroundings
    networks = {"Pod": surroundings.pod_cidr, "Service": surroundings.service_cidr}
    declared = {title: cidr for title, cidr in networks.items() if cidr}
    if not declared:
        raise UnknownFactError(
            "the Pod and Service networks are unknown", "declare metalk8s_expand:networks"
        )
    for title, cidr in declared.items():
        if problem := find_family_problem(host.node.address, title, cidr):
            return CheckFailure(
                f"{host.node.address} {problem}",
                "one family",
                "declare the host's address of the network's family",
            )
    others = [one for one in _own_addresses(host) if one != host.node.address]
    for addresses, severity in (([host.node.address], ERROR), (others, WARNING)):
        for title, cidr in declared.items():
            if inside := _inside(addresses, [cidr]):
                remedy = "give the host another address, or the cluster another network"
                return CheckFailure(
                    f"{', '.join(inside)} inside the {title} network {cidr}",
                    "outside",
                    remedy,
                    severity,
                )
    unknown = networks.keys() - declared.keys()
    if unknown:
        raise UnknownFactError(
            f"the {unknown.pop()} network is unknown", "declare metalk8s_expand:networks"
        )
    return None


@check(CheckName.PLANES)
def check_planes(host: CheckContext) -> CheckFailure | None:
    """Check that the host has an address in the networks of both planes.

    MetalK8s deploys a node at its first address in a network of each plane and fails without one.
    The declared address must be the one of the control plane; with several it may not be.
    """
    around = host.surroundings
    networks = {"control plane": around.control_plane, "workload plane": around.workload_plane}
    known = {title: cidrs for title, cidrs in networks.items() if cidrs}
    if not known and host.lists is None:
        return None
    if not known:
        raise UnknownFactError(
            "the networks of the control plane and of the workload plane are unknown",
            READ_PLANES,
        )
    own = list(_own_addresses(host))
    problems = [
        f"no address in the {title} ({', '.join(cidrs)})"
        for title, cidrs in known.items()
        if not _inside(own, cidrs)
    ]
    control = _inside(own, around.control_plane)
    # The check ``address`` reports an address that is not the host's own.
    if control and host.node.address in own and host.node.address not in control:
        problems.append(
            f"{host.node.address} is declared and is not in the control plane"
            f" ({', '.join(around.control_plane)})"
        )
    if problems:
        return CheckFailure(
            "; ".join(problems),
            "an address in each plane, of the control plane the declared one",
            "configure the missing address on the host, or correct the address in the pillar",
        )
    if len(control) > 1 and host.lists is not None:
        # A member at another address than its learner could never start.
        is_fatal = (
            host.node.is_etcd
            and not host.is_resumed
            and _predict_address(own, around.control_plane) != host.node.address
        )
        return CheckFailure(
            f"{', '.join(control)} are all in the control plane",
            f"{host.node.address} alone",
            "MetalK8s may deploy the node at another address than the declared one: remove the"
            " others from the host, or narrow networks:controlPlane in bootstrap.yaml",
            ERROR if is_fatal else WARNING,
        )
    unknown = networks.keys() - known.keys()
    if unknown and host.lists is not None:
        raise UnknownFactError(f"the network of the {unknown.pop()} is unknown", READ_PLANES)
    return None


def _predict_address(addresses: Sequence[str], cidrs: Sequence[str]) -> str | None:
    """Return the address that MetalK8s gives a new node: the lowest one in the first network."""
    for cidr in cidrs:
        if inside := _inside(addresses, [cidr]):
            return min(inside, key=ipaddress.ip_address)
    return None


@check(CheckName.ROUTE)
def check_route(host: CheckContext) -> CheckFailure | None:
    """Check that the host has a route to the Service network.

    The kernel looks up the route before it translates a Service address.
    """
    cidr = host.surroundings.service_cidr
    if not cidr:
        raise UnknownFactError(
            "the Service network is unknown", "declare metalk8s_expand:networks:service_cidr"
        )
    reason = host.fact("route")
    if not reason:
        return None
    return CheckFailure(
        f"none to {cidr}: {reason}",
        "a route, for example a default route",
        "ip route add default via GATEWAY",
    )


@check(CheckName.SUBNET)
def check_subnet(host: CheckContext) -> CheckFailure | None:
    """Check that no router is between the host and the other nodes.

    The Pod network of this project's deployment routes to each node directly (host-gw). The one of
    MetalK8s has tunnels.
    """
    if host.lists is not None:
        return None
    routed = [
        f"{address} is behind the gateway {path['gateway']}"
        for address, path in host.fact("paths").items()
        if path and path["gateway"]
    ]
    if not routed:
        _require_paths(host)
        return None
    return CheckFailure(
        "; ".join(routed),
        "a subnet that all nodes share",
        "use a host in the subnet of the other nodes: Pods on this one would reach no others",
    )


@check(CheckName.MTU)
def check_mtu(host: CheckContext) -> CheckFailure | None:
    """Check that packets as large as the interface sends arrive at the API servers.

    Otherwise connections open and then hang.
    """
    lost = [
        f"packets of {path['mtu']} bytes do not arrive at {address}"
        for address, path in host.fact("paths").items()
        if path and path["passes"] is False
    ]
    if not lost:
        _require_paths(host)
        silent = [address for address, path in host.fact("paths").items() if not path["passes"]]
        if silent:
            raise UnknownFactError(
                f"no response to ping from {', '.join(silent)}, so large packets were not tested",
                f"allow ICMP echo, or on the host: tracepath -n {silent[0]}",
                ("privilege", "api"),
            )
        return None
    return CheckFailure(
        f"{'; '.join(lost)}, but small ones do",
        "packets of the interface's MTU arrive",
        "give the interface the MTU of the network: ip link set INTERFACE mtu 1400",
    )


def _require_paths(host: CheckContext) -> None:
    """Raise FactUnknown unless the host has examined its path to every API server."""
    paths = host.fact("paths")
    if not paths:
        raise UnknownFactError("the address of no API server is known", "kubectl get nodes -o wide")
    missing = [address for address, path in paths.items() if not path]
    if missing:
        raise UnknownFactError(
            f"the host does not report its route to {', '.join(missing)}",
            f"on the host: ip route get {missing[0]}",
            ("api",),
        )


@check(CheckName.DNS)
def check_dns(host: CheckContext) -> CheckFailure | None:
    """Check that the names that the node needs resolve, and that a name server answers.

    CoreDNS runs on infra nodes and passes the names of other networks on to their name servers.
    """
    unresolved = [
        f"{name}: {reason or 'no answer in time'}"
        for name, reason in host.fact("resolve").items()
        if reason != ""
    ]
    servers = host.fact("name_servers")
    silent = [server for server, answers in servers.items() if not answers]
    remedy = (
        "correct /etc/resolv.conf and /etc/hosts on the host, or the network path to the name"
        " server"
    )
    if unresolved:
        return CheckFailure("; ".join(unresolved), "names resolve", remedy)
    if servers and len(silent) == len(servers):
        return CheckFailure(f"no answer from {', '.join(silent)}", "an answer", remedy)
    if silent:
        return CheckFailure(
            f"no answer from {', '.join(silent)}", "answers from all name servers", remedy, WARNING
        )
    if not servers and roles.INFRA in host.node.roles:
        raise UnknownFactError(
            "/etc/resolv.conf has no name server",
            "add one if Pods must resolve names outside the cluster",
        )
    return None


@check(CheckName.API)
def check_api(host: CheckContext) -> CheckFailure | None:
    """Check that the host reaches the API servers.

    If it reaches only some of them, that is a warning: the node's API proxy uses the others.
    """
    failed, total = _failed(host, "api")
    if not failed:
        return None
    severity = ERROR if len(failed) == total else WARNING
    return CheckFailure(
        "; ".join(failed),
        "a connection",
        "allow TCP 6443 from this host to the API servers",
        severity,
    )


@check(CheckName.ARTIFACTS)
def check_artifacts(host: CheckContext) -> CheckFailure | None:
    """Check that the host reaches the store of the artifacts to install."""
    failed, _ = _failed(host, "artifacts")
    remedy = "start the artifact store, or allow connections from this host to it"
    return CheckFailure("; ".join(failed), "a connection", remedy) if failed else None


@check(CheckName.SALT_MASTER)
def check_salt_master(host: CheckContext) -> CheckFailure | None:
    """Check that the host reaches both ports of the Salt master, for its minion."""
    failed, _ = _failed(host, "salt-master")
    remedy = "allow TCP 4505 and 4506 from this host to the Salt master"
    return CheckFailure("; ".join(failed), "connections", remedy) if failed else None


def _failed(host: CheckContext, check_name: str) -> tuple[list[str], int]:
    """Return the failed connections to the endpoints of a check, and the number of endpoints.

    The check ``dns`` reports endpoints whose name does not resolve.
    """
    endpoints = [
        endpoint
        for endpoint in host.surroundings.endpoints
        if endpoint.check == check_name and endpoint.host != host.node.address
    ]
    if not endpoints:
        raise UnknownFactError("no endpoint is known")
    resolved = host.facts.get("resolve") or {}
    failed, silent, unresolved = [], [], []
    for endpoint in endpoints:
        if resolved.get(endpoint.host, "") != "":
            unresolved.append(endpoint.host)
            continue
        place = join_host_port(endpoint.host, endpoint.port)
        reason = host.fact("connections").get(place)
        if reason is None:
            silent.append(place)
        elif reason:
            failed.append(f"{endpoint.title} {place}: {reason}")
    if silent and not failed:
        raise UnknownFactError(
            f"the host does not report whether it reaches {', '.join(silent)}",
            "nc -zv HOST PORT on the host",
        )
    if unresolved and not failed:
        raise UnknownFactError(
            f"{unresolved[0]} does not resolve, so the connection was not tested",
            f"on the host: getent hosts {unresolved[0]}",
            ("dns",),
        )
    return failed, len(endpoints)


def _own_addresses(host: CheckContext) -> Iterator[str]:
    for name, interface in host.fact("interfaces").items():
        if not name.startswith(VIRTUAL):
            yield from interface["addresses"]


def _inside(addresses: Iterable[str], cidrs: Iterable[str]) -> list[str]:
    """Return those of the addresses that are in one of these networks."""
    networks = [ipaddress.ip_network(cidr) for cidr in cidrs]
    return [
        address
        for address in addresses
        if any(ipaddress.ip_address(address) in network for network in networks)
    ]


@check(CheckName.ETCD_PEERS)
def check_etcd_peers(host: CheckContext) -> CheckFailure | None:
    """Check that the host reaches every current member.

    ``etcd-inbound`` of the other new nodes checks the connections from this host to them.
    """
    if not host.node.is_etcd:
        return None
    members = _current_members(host)
    connections = host.fact("connections")
    answers = []
    for (name, address), port in product(members.items(), ETCD_PORTS):
        place = join_host_port(address, port)
        answers.append((f"{name} {place}", connections.get(place)))
    return _remark(
        answers, "allow TCP 2379 and 2380 from this host to the etcd members", "nc -zv on the host"
    )


@check(CheckName.ETCD_INBOUND)
def check_etcd_inbound(host: CheckContext) -> CheckFailure | None:
    """Check that every current member and every other new etcd node reaches the host."""
    if not host.node.is_etcd or host.is_resumed:
        return None
    listening = host.fact("listen")
    if not listening:
        raise UnknownFactError(
            "the host has a minion of this name, so its ports were not tested",
            explained_by=("leftovers",),
        )
    problems = {port: one["problem"] for port, one in listening.items() if one["problem"]}
    ports = [int(port) for port in listening if port not in problems]
    answers = []
    for (name, address), port in product(_current_members(host).items(), ports):
        # A connection that the host has received works. Otherwise the member's own report decides;
        # it is None if the member did not answer.
        heard = address in listening[str(port)]["heard"]
        reason = "" if heard else host.inbound.get(name, {}).get(port)
        answers.append((f"from {name} to {port}", reason))
    failure = _remark(
        [*answers, *_from_newcomers(host, ports)],
        "allow TCP 2379 and 2380 from the etcd members to this host",
        "nc -zv from the members, with nc -l here",
    )
    if problems and not failure:
        described = ", ".join(f"{port}: {problem}" for port, problem in problems.items())
        causes = tuple(LISTEN_CAUSES[item] for item in problems.values() if item in LISTEN_CAUSES)
        raise UnknownFactError(f"the host cannot listen on {described}", explained_by=causes)
    return failure


def _current_members(host: CheckContext) -> dict[str, str]:
    """Return the addresses of current members by name. Raise FactUnknown if none is known."""
    members = {
        name: address for name, address in host.surroundings.etcd_peers.items() if name != host.name
    }
    if not members:
        raise UnknownFactError("no etcd member is known")
    return members


def _from_newcomers(host: CheckContext, ports: Sequence[int]) -> Iterator[Answer]:
    """Yield the result of each connection from another new etcd node to the host.

    A new node that also fails to reach a current member on the port is left out: its own
    ``etcd-peers`` reports it.
    """
    for (name, facts), port in product(host.everybody.items(), ports):
        connections = facts.get("connections") or {}
        place = join_host_port(host.node.address, port)
        if name == host.name or place not in connections:
            continue
        members = host.surroundings.etcd_peers.values()
        told_itself = any(connections.get(join_host_port(member, port)) for member in members)
        if not (connections[place] and told_itself):
            yield f"from {name} to {port}", connections[place]


def _remark(answers: Sequence[Answer], remedy: str, question: str) -> CheckFailure | None:
    failed = [f"{title}: {reason}" for title, reason in answers if reason]
    if failed:
        return CheckFailure("; ".join(failed), "connections", remedy)
    unknown = [title for title, reason in answers if reason is None]
    if unknown:
        raise UnknownFactError(
            f"it is unknown whether a connection works {', '.join(unknown)}", question
        )
    return None

"""Check that the host's interfaces can carry the traffic of the control plane and of the Pods."""

from __future__ import annotations

import ipaddress
import shlex
from collections.abc import Iterable, Iterator

from metalk8s_expand.config.check_names import CheckName
from metalk8s_expand.nodes.spec import NodeSpec
from metalk8s_expand.preflight.checks.context import (
    ERROR,
    WARNING,
    CheckContext,
    CheckFailure,
    ClusterFacts,
    UnknownFactError,
)
from metalk8s_expand.preflight.checks.registry import check

# MetalK8s gives Pods the MTU of the workload plane minus this header of Calico's IP-in-IP tunnels.
TUNNEL_HEADER = 20
MAX_PEERS = 3
NO_ROUTE = ("no route to the host", "no route to the network")


@check(CheckName.LINKS)
def check_links(host: CheckContext) -> CheckFailure | None:
    """Check that the interfaces of both planes are up and have a carrier. The workload plane
    carries packets of the MTU in bootstrap.yaml to other nodes.

    The checks ``address`` and ``planes`` report a missing address.
    """
    workload = host.find_plane_addresses(host.surroundings.workload_plane)
    failures = list(_check_state(host, host.node.address, "control plane", ERROR))
    # MetalK8s uses the first address. Calico may detect any of them.
    severities = {address: ERROR if address == workload[0] else WARNING for address in workload}
    for address, severity in severities.items():
        failures += _check_state(host, address, "workload plane", severity)
    # An unknown MTU must not hide a link that is down.
    if _find_error(failures) is None:
        for address, severity in severities.items():
            failures += _check_mtu(host, address, severity)
    if error := _find_error(failures):
        return error
    if workload and _needs_own_probe(host.node, host.surroundings):
        try:
            failure_on_path = _check_peers(host)
        except UnknownFactError:
            if not failures:
                raise
        else:
            if failure_on_path:
                return failure_on_path
    return next(iter(failures), None)


def _find_error(failures: Iterable[CheckFailure]) -> CheckFailure | None:
    return next((failure for failure in failures if failure.severity == ERROR), None)


def select_peers(node: NodeSpec, cluster: ClusterFacts) -> list[str]:
    """Return the workload-plane addresses of the Ready nodes that the host has to probe."""
    if not _needs_own_probe(node, cluster):
        return []
    peers = []
    for other in cluster.nodes.values():
        if not other.workload_address or not other.owner.ready or other.name == node.name:
            continue
        # A minion reports this address, so only the configured networks make it a target.
        if _is_in_workload_plane(other.workload_address, cluster):
            peers.append(other.workload_address)
        if len(peers) == MAX_PEERS:
            break
    return peers


def _needs_own_probe(node: NodeSpec, cluster: ClusterFacts) -> bool:
    """Return whether Pods use another network than the one that ``api`` and ``mtu`` test."""
    return node.version in cluster.lists and not _is_in_workload_plane(node.address, cluster)


def _is_in_workload_plane(address: str, cluster: ClusterFacts) -> bool:
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    return any(ip in ipaddress.ip_network(cidr) for cidr in cluster.workload_plane)


def _find_interfaces(host: CheckContext, address: str) -> list[str]:
    """Return the connected interfaces that have an address, or all of them if none is connected.

    An idle interface may have a copy of the address, as kube-ipvs0 does on a deployed node.
    """
    interfaces = host.fact("interfaces")
    names = [name for name, interface in interfaces.items() if address in interface["addresses"]]
    return [name for name in names if interfaces[name].get("carrier")] or names


def _get_property(host: CheckContext, name: str, key: str) -> int:
    value = host.fact("interfaces")[name].get(key)
    if value is None:
        raise UnknownFactError(
            f"the host does not report the state of {name}", f"ip link show {shlex.quote(name)}"
        )
    return int(value)


def _check_state(
    host: CheckContext, address: str, plane: str, severity: str
) -> Iterator[CheckFailure]:
    for name in _find_interfaces(host, address):
        title = f"{name} ({address}, {plane})"
        if not _get_property(host, name, "up"):
            remedy = f"ip link set {shlex.quote(name)} up"
            yield CheckFailure(f"{title} is down", "an interface that is up", remedy, severity)
        elif not _get_property(host, name, "carrier"):
            yield CheckFailure(
                f"{title} has no carrier",
                "a connected interface",
                f"connect its cable or virtual network; then: ip link show {shlex.quote(name)}",
                severity,
            )


def _check_mtu(host: CheckContext, address: str, severity: str) -> Iterator[CheckFailure]:
    required = host.surroundings.workload_mtu
    if required is None:
        if host.lists is None:
            return
        raise UnknownFactError(
            "the MTU of the workload plane is unknown",
            "read networks:workloadPlane:mtu in /etc/metalk8s/bootstrap.yaml on the bootstrap node",
        )
    for name in _find_interfaces(host, address):
        actual = _get_property(host, name, "mtu")
        if actual >= required:
            continue
        # Calico tunnels only between subnets, and Flannel derives its MTU from the interface.
        may_work = actual >= required - TUNNEL_HEADER or host.lists is None
        yield CheckFailure(
            f"{name} ({address}, workload plane) has the MTU {actual}",
            f"at least {required} (networks:workloadPlane:mtu in bootstrap.yaml)",
            f"if the network carries such packets: ip link set {shlex.quote(name)} mtu {required}",
            WARNING if may_work else severity,
        )


def _check_peers(host: CheckContext) -> CheckFailure | None:
    """Report a workload plane that loses packets. One peer that fails may be at fault itself."""
    paths = host.fact("workload_paths")
    if not paths:
        raise UnknownFactError(
            "the workload-plane address of no Ready node is known, so the link was not tested",
            "ping the workload-plane address of another node from the host",
        )
    mtu = host.surroundings.workload_mtu
    problems = {}
    untested = []
    for address, path in paths.items():
        if path and path["problem"] in NO_ROUTE:
            problems[address] = f"{address}: {path['problem']}"
        elif path and path["passes"] is False:
            problems[address] = f"packets of {mtu} bytes do not arrive at {address}"
        elif not path or path["passes"] is None:
            untested.append(address)
    address = next(iter(problems or paths))
    # The size of ping's data excludes the headers of IPv4 and ICMP.
    ping = f"ping -c 3 -M do -s {(mtu or 0) - 28} {address}"
    if problems:
        return CheckFailure(
            "; ".join(problems.values()),
            "a workload plane that carries the packets of Pods",
            f"check the VLAN, the routes and the MTU of the switches; on the host: {ping}",
            ERROR if len(problems) == len(paths) else WARNING,
        )
    if len(untested) == len(paths):
        raise UnknownFactError(
            f"no response to ping from {', '.join(untested)} in the workload plane",
            f"on the host: {ping}",
            ("privilege",),
        )
    return None

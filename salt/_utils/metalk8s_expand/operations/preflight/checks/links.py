"""Check that the host's interfaces can carry the traffic of the control plane and of the Pods."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from typing import Literal

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    ClusterFacts,
    ExistingNode,
    Severity,
    UnknownFactError,
    require_fact,
)
from metalk8s_expand.operations.preflight.checks.registry import check
from metalk8s_expand.platform.hints import Command, Hint
from metalk8s_expand.platform.parsing.addresses import is_in_network

# The IPv4 and ICMP headers, which ping's size argument excludes.
PING_HEADER_BYTES = 28
# How many existing nodes a host pings in the workload plane.
MAX_PING_TARGETS = 3
NO_ROUTE_ERRORS = ("no route to the host", "no route to the network")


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
            failures += _check_mtu(host, address, severity)
    if error := _find_error(failures):
        return error
    if workload and _has_separate_workload_plane(host.node, host.cluster):
        try:
            ping_failure = _check_workload_pings(host)
        except UnknownFactError:
            if not failures:
                raise
        else:
            if ping_failure:
                return ping_failure
    return next(iter(failures), None)


def _find_error(failures: Iterable[CheckFailure]) -> CheckFailure | None:
    return next((failure for failure in failures if failure.severity == Severity.ERROR), None)


def select_ping_targets(node: NodeSpec, cluster: ClusterFacts) -> list[str]:
    """Return the addresses of a few Ready nodes for the host to ping in the workload plane.

    The list is empty if the node has no separate workload plane to test.
    """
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
    """Return a property of an interface. Raise UnknownFactError if it was not reported."""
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
    """Yield a failure for each interface with this address that is down or has no carrier.

    ``plane`` names the network of the address in messages.
    """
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


def _check_mtu(host: CheckContext, address: str, severity: Severity) -> Iterator[CheckFailure]:
    """Yield a failure for each interface with this address whose MTU is too small for Pods."""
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
    """Return a failure if the host's pings do not reach other nodes over the network for Pods.

    It is an error if all pinged nodes are affected. Otherwise it is a warning, since the fault may
    lie with the other node. Raises UnknownFactError if no node could be tested.
    """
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

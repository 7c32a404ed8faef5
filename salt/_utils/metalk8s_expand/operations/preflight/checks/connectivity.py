"""Check the TCP connections between the host and the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT, PEER_PORT
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Failures,
    Severity,
    UnknownFactError,
    check,
    require,
)
from metalk8s_expand.platform.messages import Hint, build_command
from metalk8s_expand.platform.parsing.addresses import join_host_port

ETCD_PORTS = (CLIENT_PORT, PEER_PORT)
CHECK_BY_LISTEN_ERROR = {"EADDRINUSE": CheckName.PORTS, "EADDRNOTAVAIL": CheckName.ADDRESS}


def list_failed(results: Mapping[str, str | None], *explained_by: CheckName) -> list[str]:
    """Describe the failed connections. If there is none, all must be known to work."""
    failed = [f"{connection}: {error}" for connection, error in results.items() if error]
    untested = [connection for connection, error in results.items() if error is None]
    if untested and not failed:
        raise UnknownFactError(
            f"could not test the connection {', '.join(untested)}",
            "check that no firewall blocks it",
            (CheckName.PRIVILEGE, *explained_by),
        )
    return failed


@check(CheckName.API)
def check_api(host: CheckContext) -> Failures:
    """Check that the host can reach the API servers.

    Reaching only some is a warning, because the node's API proxy uses the remaining ones.
    """
    results = _get_results(host, CheckName.API)
    if failed := list_failed(results, CheckName.DNS):
        severity = Severity.ERROR if len(failed) == len(results) else Severity.WARNING
        yield _describe_unreachable(failed, severity)


@check(CheckName.ARTIFACTS)
def check_artifacts(host: CheckContext) -> Failures:
    """Check that the host can reach the server that has the cluster's software."""
    if failed := list_failed(_get_results(host, CheckName.ARTIFACTS), CheckName.DNS):
        yield _describe_unreachable(failed)


@check(CheckName.SALT_MASTER)
def check_salt_master(host: CheckContext) -> Failures:
    """Check that the host can reach both Salt master ports, which its minion needs."""
    if failed := list_failed(_get_results(host, CheckName.SALT_MASTER), CheckName.DNS):
        yield _describe_unreachable(failed)


def _get_results(host: CheckContext, name: CheckName) -> dict[str, str | None]:
    endpoints = host.cluster.select_endpoints(name)
    endpoints = [endpoint for endpoint in endpoints if endpoint.host != host.node.address]
    if not endpoints:
        raise UnknownFactError("no endpoint is known")
    connections = require(host.facts.get("connections"), "connectivity to the cluster")
    lookups = host.facts.get("resolve") or {}
    results = {}
    for endpoint in endpoints:
        target = join_host_port(endpoint.host, endpoint.port)
        # The check ``dns`` reports a name that does not resolve.
        resolves = lookups.get(endpoint.host, "") == ""
        results[f"to {endpoint.description} {target}"] = (
            connections.get(target) if resolves else None
        )
    return results


def _describe_unreachable(failed: list[str], severity: Severity = Severity.ERROR) -> CheckFailure:
    hint = "check that the server runs, and that routes and firewalls let this host reach that port"
    return CheckFailure("; ".join(failed), "a connection", hint, severity)


def list_etcd_ports(node: NodeSpec) -> tuple[int, ...]:
    """Return the members' ports that a node connects to. An API server is only a client."""
    if node.is_etcd:
        return ETCD_PORTS
    return (CLIENT_PORT,) if node.is_master else ()


@check(CheckName.ETCD_PEERS)
def check_etcd_peers(host: CheckContext) -> Failures:
    """Check that the host can reach every current etcd member."""
    ports = list_etcd_ports(host.node)
    if not ports:
        return
    members = _require_members(host)
    connections = require(host.facts.get("connections"), "connectivity to the cluster")
    results = {}
    for (name, address), port in product(members.items(), ports):
        target = join_host_port(address, port)
        results[f"to {name} {target}"] = connections.get(target)
    failed = list_failed(results)
    down = ",".join(
        name
        for name, address in members.items()
        if name in host.cluster.down_members
        and connections.get(join_host_port(address, CLIENT_PORT))
    )
    if down:
        # Before 3.5.30 and 3.6.11, etcd accepts no new member while one is down.
        advice = f"etcd is down on {down}; start it, or remove the node first: "
        hint = Hint(advice, build_command("remove_node", down))
        yield CheckFailure("; ".join(failed), "a connection", hint)
    elif failed:
        yield _describe_unreachable(failed)


@check(CheckName.ETCD_INBOUND)
def check_etcd_inbound(host: CheckContext) -> Failures:
    """Check that every current etcd member and every other new etcd node can reach the host.

    etcd does not run there yet, so the facts script listens while those nodes connect.
    """
    if roles.ETCD not in host.new_roles:
        return
    listeners = require(host.facts.get("listen"), "reachability on the etcd ports")
    if not listeners:
        raise UnknownFactError(
            "the host already has a minion of this name, so its etcd ports were not tested",
            explained_by=(CheckName.LEFTOVERS,),
        )
    results: dict[str, str | None] = {}
    for port, listener in listeners.items():
        if not listener["problem"]:
            results |= _get_inbound_results(host, int(port), listener["heard"])
    if failed := list_failed(results):
        hint = "allow TCP 2379 and 2380 from the etcd members to this host"
        yield CheckFailure("; ".join(failed), "a connection", hint)
    for port, listener in listeners.items():
        if problem := listener["problem"]:
            causes = (CHECK_BY_LISTEN_ERROR.get(problem, CheckName.PRIVILEGE),)
            raise UnknownFactError(f"the host cannot listen on {port}: {problem}", None, causes)


def _get_inbound_results(host: CheckContext, port: int, heard: list[str]) -> dict[str, str | None]:
    members = _require_members(host)
    results = {
        name: "" if address in heard else host.inbound.get(name, {}).get(port)
        for name, address in members.items()
    }
    target = join_host_port(host.node.address, port)
    for name, facts in host.all_host_facts.items():
        connections = facts.get("connections") or {}
        if name == host.name or target not in connections:
            continue
        # A new node that cannot reach a member either is at fault itself, as ``etcd-peers`` says.
        is_at_fault = any(connections.get(join_host_port(each, port)) for each in members.values())
        if not (connections[target] and is_at_fault):
            results[name] = connections[target]
    return {f"from {name} to {port}": error for name, error in results.items()}


def _require_members(host: CheckContext) -> dict[str, str]:
    members = {name: each for name, each in host.cluster.etcd_peers.items() if name != host.name}
    if not members:
        raise UnknownFactError("no etcd member is known")
    return members


@check(CheckName.BGP)
def check_bgp(host: CheckContext) -> Failures:
    """Check that Calico's BGP port is open to and from a MetalK8s host.

    Their addresses decide which of two nodes connects to the other, so both directions are needed.
    Reaching only some peers is a warning, because the fault may lie with the others.

    Limits: It connects from the bootstrap node to the host, and from the host to up to three nodes.
    A lone node does not listen yet, so a refusal passes until two are Ready. It does not try
    IP-in-IP, or a host that already listens on port 179.
    """
    if host.bgp is None:
        return
    results = {f"to {peer}": error for peer, error in host.bgp.outbound.items()}
    results[f"from the bootstrap node to {host.bgp.endpoint}"] = host.bgp.inbound
    if failed := list_failed(results):
        is_blocked = host.bgp.inbound or all(host.bgp.outbound.values())
        yield CheckFailure(
            "; ".join(failed),
            "a connection",
            "allow TCP 179 in both directions between this host and every node's workload plane",
            Severity.ERROR if is_blocked else Severity.WARNING,
        )

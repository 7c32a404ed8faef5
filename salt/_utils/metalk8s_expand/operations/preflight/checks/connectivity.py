"""Check the TCP connections between a host that is to become a node and the cluster.

A new etcd member and the existing members must be able to reach each other, and this has to be
known before etcd runs on the host. Both etcd ports are therefore tested in both directions.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.cluster.etcd.members import CLIENT_PORT, PEER_PORT
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.spec import NodeSpec
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
    check,
    require_fact,
)
from metalk8s_expand.platform.messages import Command, Hint, build_command
from metalk8s_expand.platform.parsing.addresses import format_url, join_host_port

ETCD_PORTS = (CLIENT_PORT, PEER_PORT)
# Maps the error from listening on a port to the check that reports its root cause.
CHECK_BY_LISTEN_ERROR = {"EADDRINUSE": CheckName.PORTS, "EADDRNOTAVAIL": CheckName.ADDRESS}
# Connection errors in the host's facts. "No route to the host" is also how firewalld rejects.
NO_ROUTE = "no route to the network"
REFUSED = "connection refused"
BGP_HINT = (
    "allow TCP 179 in both directions between this host and every node on the workload plane,"
    " and IP-in-IP if they are in different subnets"
)


class _Attempt(NamedTuple):
    """One attempt to open a TCP connection to an etcd port, and its result."""

    description: str
    # Empty if the connection succeeded, None if the result is unknown.
    error: str | None


@check(CheckName.API)
def check_api(host: CheckContext) -> CheckFailure | None:
    """Check that the host can reach the API servers.

    Reaching only some of them is a warning, because the node connects through its API proxy, which
    can use the remaining ones.
    """
    failures, endpoint_count = _list_failed_connections(host, CheckName.API)
    if not failures:
        return None
    hint = "allow TCP 6443 from this host to the API servers"
    severity = Severity.ERROR if len(failures) == endpoint_count else Severity.WARNING
    return CheckFailure(
        "; ".join(failures), "a connection", _adapt_hint(host, CheckName.API, hint), severity
    )


@check(CheckName.ARTIFACTS)
def check_artifacts(host: CheckContext) -> CheckFailure | None:
    """Check that the host can reach the server from which it will download the cluster's software.

    That is either an HTTP file server (the artifact store) or a package repository.
    """
    failures, _ = _list_failed_connections(host, CheckName.ARTIFACTS)
    if not failures:
        return None
    endpoint = host.cluster.select_endpoints(CheckName.ARTIFACTS)[0]
    hint = f"allow TCP {endpoint.port} from this host to {endpoint.host}"
    return CheckFailure(
        "; ".join(failures), "a connection", _adapt_hint(host, CheckName.ARTIFACTS, hint)
    )


@check(CheckName.SALT_MASTER)
def check_salt_master(host: CheckContext) -> CheckFailure | None:
    """Check that the host can reach both Salt master ports, which its minion needs."""
    failures, _ = _list_failed_connections(host, CheckName.SALT_MASTER)
    if not failures:
        return None
    hint = "allow TCP 4505 and 4506 from this host to the Salt master"
    return CheckFailure(
        "; ".join(failures), "connections", _adapt_hint(host, CheckName.SALT_MASTER, hint)
    )


def _adapt_hint(host: CheckContext, check_name: CheckName, hint: str) -> str:
    """Replace the hint to open a firewall if the errors point to another cause."""
    connections = host.facts.get("connections") or {}
    for endpoint in host.cluster.select_endpoints(check_name):
        host_port = join_host_port(endpoint.host, endpoint.port)
        if connections.get(host_port) == NO_ROUTE:
            return f"add a route to {endpoint.host} to the host's network configuration"
        if connections.get(host_port) == REFUSED:
            return f"check that the server at {host_port} is running; if it is, {hint}"
    return hint


def _list_failed_connections(host: CheckContext, check_name: CheckName) -> tuple[list[str], int]:
    """Return a message for each of a check's endpoints that failed, and how many it has.

    A hostname that does not resolve counts as not tested, because the ``dns`` check reports it.
    """
    endpoints = [
        endpoint
        for endpoint in host.cluster.select_endpoints(check_name)
        if endpoint.host != host.node.address
    ]
    if not endpoints:
        raise UnknownFactError("no endpoint is known")
    lookups = host.facts.get("resolve") or {}
    failures = []
    unreported = []
    unresolved = []
    for endpoint in endpoints:
        if lookups.get(endpoint.host, "") != "":
            unresolved.append(endpoint.host)
            continue
        host_port = join_host_port(endpoint.host, endpoint.port)
        error = require_fact(host.facts.get("connections"), "connections").get(host_port)
        if error is None:
            unreported.append(endpoint)
        elif error:
            failures.append(f"{endpoint.description} {host_port}: {error}")
    if unreported and not failures:
        names = ", ".join(join_host_port(endpoint.host, endpoint.port) for endpoint in unreported)
        url = format_url("telnet", unreported[0].host, unreported[0].port)
        raise UnknownFactError(
            f"could not determine whether the host reaches {names}",
            Hint("run on the host: ", Command(f"curl --verbose --max-time 5 {shlex.quote(url)}")),
        )
    if unresolved and not failures:
        raise UnknownFactError(
            f"{unresolved[0]} does not resolve, so the connection was not tested",
            Hint("run on the host: ", Command(f"getent hosts {unresolved[0]}")),
            (CheckName.DNS,),
        )
    return failures, len(endpoints)


def list_etcd_ports(node: NodeSpec) -> tuple[int, ...]:
    """Return the members' ports that a control-plane node uses. An API server is only a client."""
    return ETCD_PORTS if node.is_etcd else (CLIENT_PORT,)


@check(CheckName.ETCD_PEERS)
def check_etcd_peers(host: CheckContext) -> CheckFailure | None:
    """Check that the host can reach every current etcd member.

    Connections to other new etcd nodes are covered by the ``etcd-inbound`` check of those nodes.
    """
    if not host.node.is_control_plane:
        return None
    ports = list_etcd_ports(host.node)
    members = _require_members(host)
    connections = require_fact(host.facts.get("connections"), "connections")
    attempts = []
    for (name, address), port in product(members.items(), ports):
        host_port = join_host_port(address, port)
        attempts.append(_Attempt(f"{name} {host_port}", connections.get(host_port)))
    failures = _list_failed_attempts(attempts)
    if not failures:
        return None
    down = [
        name
        for name, address in members.items()
        if name in host.cluster.down_members
        and connections.get(join_host_port(address, CLIENT_PORT))
    ]
    if down:
        return CheckFailure("; ".join(failures), "connections", _suggest_member_repair(down))
    hint = f"allow TCP {' and '.join(map(str, ports))} from this host to the etcd members"
    return CheckFailure("; ".join(failures), "connections", hint)


@check(CheckName.ETCD_INBOUND)
def check_etcd_inbound(host: CheckContext) -> CheckFailure | None:
    """Check that every current etcd member and every other new etcd node can reach the host.

    etcd does not run on the host yet, so the facts script listens on the etcd ports while those
    nodes connect. The check is skipped if an earlier run has already deployed etcd there.
    """
    if roles.ETCD not in host.new_roles:
        return None
    listeners = require_fact(host.facts.get("listen"), "listen")
    if not listeners:
        raise UnknownFactError(
            "the host already has a minion of this name, so its etcd ports were not tested",
            explained_by=(CheckName.LEFTOVERS,),
        )
    errors = {port: result["problem"] for port, result in listeners.items() if result["problem"]}
    open_ports = [int(port) for port in listeners if port not in errors]
    attempts = []
    for (name, address), port in product(_require_members(host).items(), open_ports):
        # If the host saw the member's connection arrive, the port is reachable. Otherwise use the
        # result that the member reported, which is None if it reported nothing.
        was_received = address in listeners[str(port)]["heard"]
        error = "" if was_received else host.inbound.get(name, {}).get(port)
        attempts.append(_Attempt(f"from {name} to {port}", error))
    attempts.extend(_list_attempts_from_new_nodes(host, open_ports))
    failures = _list_failed_attempts(attempts)
    if failures:
        hint = "allow TCP 2379 and 2380 from the etcd members to this host"
        return CheckFailure("; ".join(failures), "connections", hint)
    if errors:
        details = ", ".join(f"{port}: {error}" for port, error in errors.items())
        causes = tuple(
            CHECK_BY_LISTEN_ERROR[error]
            for error in errors.values()
            if error in CHECK_BY_LISTEN_ERROR
        )
        raise UnknownFactError(f"the host cannot listen on {details}", explained_by=causes)
    return None


def _suggest_member_repair(names: Sequence[str]) -> Hint:
    # Before 3.5.30 and 3.6.11, etcd accepts no new member while one is down, even with a quorum.
    return Hint(
        f"etcd is down on {', '.join(names)}; start it, or remove the node first: ",
        build_command("remove_node", ",".join(names)),
        "; if its host is permanently off: ",
        build_command("remove_node", ",".join(names), force=True),
    )


def _require_members(host: CheckContext) -> dict[str, str]:
    members = dict(host.cluster.etcd_peers)
    members.pop(host.name, None)
    if not members:
        raise UnknownFactError("no etcd member is known")
    return members


def _list_attempts_from_new_nodes(host: CheckContext, ports: Sequence[int]) -> Iterator[_Attempt]:
    """Yield the connection attempts from the other new etcd nodes to this host.

    A failed attempt is omitted if the connecting node also fails to reach a current member on the
    same port. The fault then lies with the connecting node, whose ``etcd-peers`` check reports it.
    """
    for (name, facts), port in product(host.all_host_facts.items(), ports):
        connections = facts.get("connections") or {}
        host_port = join_host_port(host.node.address, port)
        if name == host.name or host_port not in connections:
            continue
        error = connections[host_port]
        members = host.cluster.etcd_peers.values()
        is_sender_at_fault = any(connections.get(join_host_port(peer, port)) for peer in members)
        if not (error and is_sender_at_fault):
            yield _Attempt(f"from {name} to {port}", error)


def _list_failed_attempts(attempts: Sequence[_Attempt]) -> list[str]:
    """Raise UnknownFactError if none has failed, but some have no known result."""
    failures = [f"{attempt.description}: {attempt.error}" for attempt in attempts if attempt.error]
    unknown = [attempt.description for attempt in attempts if attempt.error is None]
    if unknown and not failures:
        raise UnknownFactError(
            f"it is unknown whether a connection works {', '.join(unknown)}",
            "check that no firewall blocks these connections",
        )
    return failures


@check(CheckName.BGP)
def check_bgp(host: CheckContext) -> CheckFailure | None:
    """Check that Calico's BGP port is open to and from a MetalK8s host.

    Their addresses decide which of two nodes connects to the other, so both directions are needed.
    Reaching only some peers is a warning, because the fault may lie with the others.

    Limits: It connects from the bootstrap node to the host, and from the host to up to three nodes.
    A lone node does not listen yet, so a refusal passes until two are Ready. It does not try
    IP-in-IP, or a host that already listens on port 179.
    """
    if host.bgp is None:
        return None
    inbound, outbound = host.bgp.inbound, host.bgp.outbound
    failures = [f"to {peer}: {error}" for peer, error in outbound.items() if error]
    is_blocked = bool(inbound) or len(failures) == len(outbound)
    if inbound:
        failures.append(f"from the bootstrap node to {host.bgp.endpoint}: {inbound}")
    if failures:
        severity = Severity.ERROR if is_blocked else Severity.WARNING
        return CheckFailure("; ".join(failures), "connections", BGP_HINT, severity)
    if inbound is None or None in outbound.values():
        raise UnknownFactError(
            f"could not test the connections to and from {host.bgp.endpoint}",
            BGP_HINT,
            (CheckName.PRIVILEGE,),
        )
    return None

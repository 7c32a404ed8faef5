"""Check that the host can open BGP sessions with the other nodes, from real connections."""

from __future__ import annotations

from metalk8s_expand.cluster.config.check_names import CheckName
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    Severity,
    UnknownFactError,
)
from metalk8s_expand.operations.preflight.checks.registry import check

HINT = (
    "allow TCP 179 in both directions between this host and every node on the workload plane,"
    " and IP-in-IP if they are in different subnets"
)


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
        return CheckFailure("; ".join(failures), "connections", HINT, severity)
    if inbound is None or None in outbound.values():
        raise UnknownFactError(
            f"could not test the connections to and from {host.bgp.endpoint}",
            HINT,
            (CheckName.PRIVILEGE,),
        )
    return None

"""Check that no firewall is in the way of the node's servers or of its Pods."""

from __future__ import annotations

import shlex

from metalk8s_expand.cluster.config.preflight import CheckName
from metalk8s_expand.operations.preflight.checks.connectivity import list_failed
from metalk8s_expand.operations.preflight.checks.context import (
    CheckContext,
    CheckFailure,
    DroppingChain,
    Failures,
    UnknownFactError,
    check,
    suggest_as_root,
)
from metalk8s_expand.platform.messages import Hint

FIREWALL_SERVICES = ("firewalld", "ufw")


@check(CheckName.FIREWALL)
def check_firewall(host: CheckContext) -> Failures:
    """Check that the bootstrap node can connect to the kubelet's port, and on a master to the API
    server's, and that no firewall chain drops all forwarded packets.

    Limits: The host listens on these ports for a moment. It does not if it is already a node or the
    port is in use, and a refused connection then passes. A forward chain that drops by default but
    has other rules makes the result unknown, as does a host without `nft`; the Pod test finds what
    such rules block. On MetalK8s, the `FORWARD` policy of iptables-nft does not matter, because
    Calico appends a rule.
    """
    services = host.facts.get("services") or {}
    has_service = any(services.get(name, {}).get("active") for name in FIREWALL_SERVICES)
    causes = (CheckName.SERVICES,) if has_service else ()
    chains = [each for each in host.facts.get("dropping_chains") or () if _applies(host, each)]
    for chain in chains:
        if not chain["has_exceptions"] and not _may_be_overridden(host, chain):
            found = f"the chain {chain['name']} drops the traffic of Pods"
            yield CheckFailure(found, "accepted", _suggest_listing(chain), explained_by=causes)
    results = {
        f"from the bootstrap node to TCP {port}": each for port, each in host.server_ports.items()
    }
    if failed := list_failed(results, CheckName.ADDRESS):
        advice = "open that port in the network's and the host's firewall; to list the host's rules"
        yield CheckFailure(
            "; ".join(failed),
            "a connection",
            suggest_as_root("nft list ruleset", advice),
            # If another machine has the address, the connection may have gone there.
            explained_by=(CheckName.ADDRESS, *causes),
        )
    if chains:
        message = f"the chain {chains[0]['name']} may drop the traffic of Pods"
        raise UnknownFactError(message, _suggest_listing(chains[0]), causes)
    if host.facts.get("dropping_chains") is None:
        hint = "install nft on the host, and iptables-legacy if it has such tables"
        raise UnknownFactError("could not read the firewall rules", hint, (CheckName.PRIVILEGE,))


def _may_be_overridden(host: CheckContext, chain: DroppingChain) -> bool:
    """The network plugin appends a rule to this chain, which comes before the chain's policy."""
    is_plugins_policy = chain["name"] == "ip filter FORWARD" and chain["by_policy"]
    return is_plugins_policy and host.profile.network_plugin.accepts_forwarding


def _applies(host: CheckContext, chain: DroppingChain) -> bool:
    # The plugin only chooses between iptables-legacy and iptables-nft when it starts.
    return chain["legacy"] or not _may_be_overridden(host, chain)


def _suggest_listing(chain: DroppingChain) -> Hint:
    command = shlex.join(["nft", "list", "chain", *chain["name"].split()])
    if chain["legacy"]:
        command = (
            "ip6tables-legacy-save" if chain["name"].startswith("ip6") else "iptables-legacy-save"
        )
    advice = "accept the Pod network there, also in the rules that are loaded at boot; to list them"
    return suggest_as_root(command, advice)

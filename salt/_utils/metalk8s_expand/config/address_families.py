"""Reject IPv6 addresses and networks that MetalK8s does not support."""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.clients.salt.saltenv import format_saltenv
from metalk8s_expand.config.settings import PILLAR, Settings
from metalk8s_expand.errors import InvalidField, SettingsError
from metalk8s_expand.parsing.addresses import IPV6, get_family, is_ipv6


def ensure_families_supported(is_of_metalk8s: Callable[[str], bool], declared: Settings) -> None:
    """Raise SettingsError with the IPv6 addresses and networks that MetalK8s cannot deploy.

    Its grains list IPv4 addresses only, its Service addresses come from an IPv4 network, and its
    URLs of etcd and of the API servers have no brackets. ``is_of_metalk8s`` says who deploys a
    version; it is asked only if the declaration has an IPv6 address or network.
    """
    problems = []
    for node in declared.nodes.values():
        if is_ipv6(node.address) and is_of_metalk8s(node.version):
            path = f"{PILLAR}:nodes:{node.name}:address"
            remedy = "write the host's IPv4 address in the control-plane network"
            text = f"is IPv6, which the deployment of {format_saltenv(node.version)} cannot use"
            problems.append(InvalidField(path, node.address, text, remedy))
    networks = {"pod_cidr": declared.pod_cidr, "service_cidr": declared.service_cidr}
    for key, network in networks.items():
        if not network or get_family(network) != IPV6:
            continue
        used = sorted({node.version for node in declared.nodes.values()})
        theirs = [format_saltenv(version) for version in used if is_of_metalk8s(version)]
        if theirs:
            text = f"is IPv6, which the deployment of {', '.join(theirs)} cannot use"
            remedy = "write the cluster's IPv4 network"
            problems.append(InvalidField(f"{PILLAR}:networks:{key}", network, text, remedy))
    if problems:
        raise SettingsError(
            "MetalK8s deploys IPv4 clusters only; nothing was changed",
            problems=problems,
            hint="fix these problems, then run the same command again",
        )

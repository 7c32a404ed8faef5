"""Reject IPv6 addresses and networks that MetalK8s does not support."""

from __future__ import annotations

from collections.abc import Callable

from metalk8s_expand.cluster.config.settings import PILLAR, Settings
from metalk8s_expand.platform.errors import InvalidField, SettingsError
from metalk8s_expand.platform.parsing.addresses import is_ipv6
from metalk8s_expand.platform.salt.saltenv import format_saltenv


def ensure_families_supported(is_metalk8s: Callable[[str], bool], declared: Settings) -> None:
    """Raise SettingsError if MetalK8s would have to deploy an IPv6 address or network.

    MetalK8s's grains list only IPv4 addresses, its Service addresses come from an IPv4 network, and
    it builds etcd and API server URLs without brackets.

    ``is_metalk8s`` tells whether a version is deployed by MetalK8s's own states. It is called
    only if the nodes or networks in ``declared`` use IPv6.
    """
    problems = [
        InvalidField(
            f"{PILLAR}:nodes:{node.name}:address",
            node.address,
            f"is IPv6, which the deployment of {format_saltenv(node.version)} cannot use",
            "write the host's IPv4 address in the control-plane network",
        )
        for node in declared.nodes.values()
        if is_ipv6(node.address) and is_metalk8s(node.version)
    ]
    for key, network in (("pod_cidr", declared.pod_cidr), ("service_cidr", declared.service_cidr)):
        if not network or not is_ipv6(network):
            continue
        versions = sorted({node.version for node in declared.nodes.values()})
        if saltenvs := ", ".join(map(format_saltenv, filter(is_metalk8s, versions))):
            message = f"is IPv6, which the deployment of {saltenvs} cannot use"
            hint = "write the cluster's IPv4 network"
            problems.append(InvalidField(f"{PILLAR}:networks:{key}", network, message, hint))
    if problems:
        raise SettingsError(
            "MetalK8s deploys IPv4 clusters only; nothing was changed",
            code="ipv6-unsupported",
            problems=problems,
            hint="fix these problems, then run the same command again",
        )

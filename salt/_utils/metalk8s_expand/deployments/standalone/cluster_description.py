"""Types and accessors for the cluster description, ``metalk8s:cluster`` in the master's pillar.

On a Salt master without MetalK8s, the operator uses this key to describe the bootstrap node, the
networks and the artifact store. The types list only the keys that the library reads. The SLS files
in ``salt/roles`` use more.
"""

from __future__ import annotations

from typing import Any, TypedDict
from urllib.parse import urlsplit

from metalk8s_expand.platform.parsing import addresses


class BootstrapNode(TypedDict, total=False):
    """The node that runs the Salt master and holds the CAs."""

    name: str
    address: str
    roles: list[str]
    taints: list[Any]


class Networks(TypedDict, total=False):
    # The CIDR of all Pods.
    pod: str
    # The CIDR of all Services.
    service: str
    # The cluster's DNS domain.
    domain: str


class ArtifactStore(TypedDict, total=False):
    """The HTTP server from which nodes download archives and images."""

    url: str
    # The checksum of each file, by its path relative to ``url``.
    sha256: dict[str, str]


class ClusterDescription(TypedDict, total=False):
    """The pillar key ``metalk8s:cluster``: cluster-wide settings on a master without MetalK8s."""

    bootstrap: BootstrapNode
    networks: Networks
    artifacts: ArtifactStore
    # The validity period of node certificates.
    certificate_days: float


def get_master_address(cluster: ClusterDescription) -> str:
    return addresses.canonicalize(str(cluster["bootstrap"]["address"]))


def list_no_proxy_hosts(cluster: ClusterDescription) -> list[str]:
    """Return the hosts to reach without an HTTP proxy: the Salt master and the artifact store.

    IPv6 addresses have no brackets, because Salt compares them with the host name of a parsed URL.
    """
    artifacts = cluster.get("artifacts") or {}
    store_host = urlsplit(str(artifacts.get("url", ""))).hostname
    hosts = [get_master_address(cluster)]
    if store_host and store_host not in hosts:
        hosts.append(store_host)
    return hosts

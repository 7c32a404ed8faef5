"""Bundle the Kubernetes and etcd clients that are needed to check the health of a cluster."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from metalk8s_expand.cluster.etcd.client import Credentials, Etcd
from metalk8s_expand.cluster.etcd.members import Member, format_client_url
from metalk8s_expand.cluster.nodes import roles
from metalk8s_expand.cluster.nodes.node_addresses import get_internal_ip
from metalk8s_expand.platform.errors import ExpandError
from metalk8s_expand.platform.kubernetes.client import Kube
from metalk8s_expand.platform.kubernetes.metadata import get_labels
from metalk8s_expand.platform.kubernetes.types import NodeObject

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ClusterAccess:
    """A Kubernetes client and an etcd client for the same cluster, and its CA certificate."""

    kube: Kube
    # None if no Node with the etcd role has reported an address.
    etcd: Etcd | None
    # The path of the cluster's CA certificate, for connecting to individual API servers.
    ca_path: str = "/etc/kubernetes/pki/ca.crt"

    def connect_etcd(self) -> Etcd | None:
        return self.etcd

    def list_members(self) -> list[Member] | None:
        return list_members(self)


def build_access(
    kube: Kube, nodes: Sequence[NodeObject], credentials: Credentials | None = None
) -> ClusterAccess:
    """Bundle ``kube`` with an etcd client whose endpoints are the etcd Nodes among ``nodes``.

    Nodes without an InternalIP are skipped. If no endpoint remains, the etcd client is None.
    """
    etcd_urls = []
    for node_obj in nodes:
        if roles.format_label_key(roles.ETCD) not in get_labels(node_obj):
            continue
        address = get_internal_ip(node_obj)
        if address:
            etcd_urls.append(format_client_url(address))
    etcd = Etcd(etcd_urls, credentials) if etcd_urls else None
    return ClusterAccess(kube, etcd)


def list_members(access: ClusterAccess) -> list[Member] | None:
    """Return etcd's members with their health, or None if etcd is unavailable."""
    if access.etcd is None:
        return None
    try:
        return access.etcd.members()
    except ExpandError as error:
        log.debug("etcd: the members are unknown (%s)", error.code)
        return None
